# Makes each Deployment and StatefulSet with the label `roomcast: server` a cluster. The first container is the server.
# For another status port, replace its number in all components.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - defaults.yaml
  - emit-service.yaml
  - server.yaml
  - service.yaml
configurations:
  - names.yaml
patches:
  # Fails where the label is missing, because nothing else would say so. People read the path in the error.
  - target:
      group: apps
      labelSelector: roomcast notin (server, emitter, none)
    patch: |-
      - op: remove
        path: "/metadata/labels/roomcast: set it to `server` or `none` in each Deployment and StatefulSet of this kustomization"
  # A server first waits for the pause in server.yaml, 120 s at most. Then it lets its clients go and sends what is queued, in up to 26 s.
  - target:
      group: apps
      labelSelector: roomcast=server
    patch: |-
      - op: add
        path: /spec/template/spec/terminationGracePeriodSeconds
        value: 150
  # All new pods start before the old ones end, so that most clients move once. With more than about ten pods, or without room for
  # twice as many, take a smaller maxSurge.
  - target:
      kind: Deployment
      labelSelector: roomcast=server
    patch: |-
      - op: add
        path: /spec/strategy
        value: { type: RollingUpdate, rollingUpdate: { maxSurge: 100%, maxUnavailable: 0 } }
  # A server's own readiness probe becomes its startup probe, so a new pod must pass it before Kubernetes asks /readyz. Patches can only
  # branch on metadata: this label reads `null` where there is no probe to copy.
  - target:
      group: apps
      labelSelector: roomcast=server
    patch: |-
      - op: copy
        from: /spec/template/spec/containers/0/readinessProbe
        path: /metadata/labels/roomcast-probe
  - target:
      group: apps
      labelSelector: roomcast=server, roomcast-probe=null
    patch: |-
      - { op: remove, path: /metadata/labels/roomcast-probe }
      # A replacement cannot overwrite an explicit null.
      - { op: add, path: /spec/template/spec/containers/0/readinessProbe, value: {} }
  # The application gets 10 minutes, the default progress deadline of a Deployment. Kubernetes requires a successThreshold of 1.
  - target:
      group: apps
      labelSelector: roomcast=server, roomcast-probe
    patch: |-
      - { op: replace, path: /metadata/labels/roomcast-probe, value: own }
      - { op: copy, from: /spec/template/spec/containers/0/readinessProbe, path: /spec/template/spec/containers/0/startupProbe }
      - { op: add, path: /spec/template/spec/containers/0/startupProbe/periodSeconds, value: 1 }
      - { op: add, path: /spec/template/spec/containers/0/startupProbe/failureThreshold, value: 600 }
      - { op: add, path: /spec/template/spec/containers/0/startupProbe/successThreshold, value: 1 }
  # In the same way, these create `envFrom` and `affinity` where they are missing. A server's own `envFrom` stays as it is: at its end, the
  # defaults would override it, and at its start, they would shift the indexes that patches use.
  - target:
      group: apps
      labelSelector: roomcast=server
    patch: |-
      - { op: copy, from: /spec/template/spec/containers/0/envFrom, path: /metadata/labels/roomcast-env }
      - { op: copy, from: /spec/template/spec/affinity, path: /metadata/labels/roomcast-affinity }
  - target:
      group: apps
      labelSelector: roomcast=server, roomcast-env=null
    patch: |-
      - { op: add, path: /spec/template/spec/containers/0/envFrom, value: [{ configMapRef: { name: roomcast-defaults, optional: true } }] }
  - target:
      group: apps
      labelSelector: roomcast=server, roomcast-affinity=null
    patch: |-
      - { op: add, path: /spec/template/spec/affinity, value: {} }
  - target:
      group: apps
      labelSelector: roomcast=server
    patch: |-
      - { op: remove, path: /metadata/labels/roomcast-env }
      - { op: copy, from: /spec/template/spec/affinity/podAntiAffinity, path: /metadata/labels/roomcast-affinity }
  - target:
      group: apps
      labelSelector: roomcast=server, roomcast-affinity=null
    patch: |-
      - { op: remove, path: /metadata/labels/roomcast-affinity }
      - { op: add, path: /spec/template/spec/affinity/podAntiAffinity, value: {} }
  # A server's own anti-affinity stays.
  - target:
      group: apps
      labelSelector: roomcast=server, roomcast-affinity
    patch: |-
      - { op: replace, path: /metadata/labels/roomcast-affinity, value: own }
# Copies these fields of server.yaml, and replaces what a server has there.
replacements:
  - source: &from { kind: PodTemplate, name: roomcast, fieldPath: template.metadata.labels.roomcast }
    targets:
      - &to
        select: { group: apps, labelSelector: roomcast=server }
        options: { create: true }
        fieldPaths: [spec.template.metadata.labels.roomcast]
  - source: { <<: *from, fieldPath: template.metadata.annotations.roomcast-peers }
    targets: [{ <<: *to, fieldPaths: [spec.template.metadata.annotations.roomcast-peers] }]
  - source: { <<: *from, fieldPath: "template.spec.containers.0.env.[name=POD_NAME]" }
    targets: [{ <<: *to, fieldPaths: ["spec.template.spec.containers.0.env.[name=POD_NAME]"] }]
  - source: { <<: *from, fieldPath: "template.spec.containers.0.env.[name=POD_IP]" }
    targets: [{ <<: *to, fieldPaths: ["spec.template.spec.containers.0.env.[name=POD_IP]"] }]
  - source: { <<: *from, fieldPath: "template.spec.containers.0.env.[name=ROOMCAST_POD_UID]" }
    targets:
      - <<: *to
        select: { group: apps, kind: StatefulSet, labelSelector: roomcast=server }
        fieldPaths: ["spec.template.spec.containers.0.env.[name=ROOMCAST_POD_UID]"]
  - source: { <<: *from, fieldPath: "template.spec.containers.0.env.[name=ROOMCAST_LISTEN]" }
    targets: [{ <<: *to, fieldPaths: ["spec.template.spec.containers.0.env.[name=ROOMCAST_LISTEN]"] }]
  - source: { <<: *from, fieldPath: "template.spec.containers.0.env.[name=ROOMCAST_PEERS]" }
    targets: [{ <<: *to, fieldPaths: ["spec.template.spec.containers.0.env.[name=ROOMCAST_PEERS]"] }]
  - source: { <<: *from, fieldPath: "template.spec.containers.0.env.[name=ROOMCAST_SEEDS]" }
    targets: [{ <<: *to, fieldPaths: ["spec.template.spec.containers.0.env.[name=ROOMCAST_SEEDS]"] }]
  - source: { <<: *from, fieldPath: "template.spec.containers.0.env.[name=ROOMCAST_SECRET]" }
    targets: [{ <<: *to, fieldPaths: ["spec.template.spec.containers.0.env.[name=ROOMCAST_SECRET]"] }]
  - source: { <<: *from, fieldPath: "template.spec.containers.0.env.[name=ROOMCAST_ALSO_ACCEPT]" }
    targets: [{ <<: *to, fieldPaths: ["spec.template.spec.containers.0.env.[name=ROOMCAST_ALSO_ACCEPT]"] }]
  - source: { <<: *from, fieldPath: "template.spec.containers.0.env.[name=ROOMCAST_FAILURE_DOMAIN]" }
    targets: [{ <<: *to, fieldPaths: ["spec.template.spec.containers.0.env.[name=ROOMCAST_FAILURE_DOMAIN]"] }]
  - source: { <<: *from, fieldPath: template.spec.affinity.podAntiAffinity }
    targets:
      - <<: *to
        select: { group: apps, labelSelector: "roomcast=server, !roomcast-affinity" }
        fieldPaths: [spec.template.spec.affinity.podAntiAffinity]
  - source: { <<: *from, fieldPath: template.spec.containers.0.lifecycle.preStop }
    targets: [{ <<: *to, fieldPaths: [spec.template.spec.containers.0.lifecycle.preStop] }]
  - source: { <<: *from, fieldPath: template.spec.containers.0.startupProbe }
    targets:
      - <<: *to
        select: { group: apps, labelSelector: "roomcast=server, !roomcast-probe" }
        fieldPaths: [spec.template.spec.containers.0.startupProbe]
  - source: { <<: *from, fieldPath: template.spec.containers.0.livenessProbe }
    targets: [{ <<: *to, fieldPaths: [spec.template.spec.containers.0.livenessProbe] }]
  - source: { <<: *from, fieldPath: template.spec.containers.0.readinessProbe }
    targets: [{ <<: *to, fieldPaths: [spec.template.spec.containers.0.readinessProbe] }]
