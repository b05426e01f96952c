# Scales the one Deployment or StatefulSet with the label `roomcast: server` by its CPU load, and moves clients to the new pods.
# It needs metrics-server. Before you add it to a running server, read "Scaling" in docs/kubernetes.md.
# With several Deployments, give each its own kustomization with this component, and list the component `roomcast` in the one that includes them.
# To rename the pool, patch the pod annotation `roomcast-pool`. Do not set `replicas` in a patch: each apply would reset the autoscaler's count.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - autoscaler.yaml
  - pool.yaml
configurations:
  - names.yaml
patches:
  # With `replicas`, each `kubectl apply` would reset the autoscaler's count. The target overrides this patch's kind and name.
  - target: &server
      group: apps
      labelSelector: roomcast=server
    patch: |-
      apiVersion: apps/v1
      kind: Deployment
      metadata: { name: server }
      spec: { replicas: null, template: { metadata: { annotations: { roomcast-pool: server } } } }
  # A replacement cannot select its source by label, so the server has a fixed name until the last replacement restores its own.
  # People read this name in the error if there is no server, or more than one.
  - target: *server
    patch: |-
      - { op: copy, from: /metadata/name, path: /spec/template/metadata/annotations/roomcast-pool }
      - { op: replace, path: /metadata/name, value: autoscaling-needs-exactly-one-roomcast-server-per-kustomization }
replacements:
  - source: { kind: PodTemplate, name: roomcast-pool, fieldPath: "template.spec.containers.0.env.[name=ROOMCAST_REBALANCE]" }
    targets:
      - select: *server
        options: { create: true }
        fieldPaths: ["spec.template.spec.containers.0.env.[name=ROOMCAST_REBALANCE]"]
  - source: &from { group: apps, name: autoscaling-needs-exactly-one-roomcast-server-per-kustomization, fieldPath: kind }
    targets:
      - &to
        select: { kind: HorizontalPodAutoscaler, name: roomcast-autoscaler }
        fieldPaths: [spec.scaleTargetRef.kind]
  - source: { <<: *from, fieldPath: spec.template.spec.containers.0.name }
    targets: [{ <<: *to, fieldPaths: [spec.metrics.0.containerResource.container] }]
  - source: { <<: *from, fieldPath: spec.template.metadata.annotations.roomcast-pool }
    targets:
      - { <<: *to, fieldPaths: [spec.scaleTargetRef.name, metadata.name] }
      - { select: *server, fieldPaths: [metadata.name] }
