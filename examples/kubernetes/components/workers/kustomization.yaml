# For pods with several worker processes, each of which is a server with its own UDP port. List it after the component `roomcast`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - workers.yaml
replacements:
  - source: &from { kind: PodTemplate, name: roomcast-workers, fieldPath: "template.spec.containers.0.env.[name=WEB_CONCURRENCY]" }
    targets:
      - &to
        select: { group: apps, labelSelector: roomcast=server }
        options: { create: true }
        fieldPaths: ["spec.template.spec.containers.0.env.[name=WEB_CONCURRENCY]"]
  - source: { <<: *from, fieldPath: "template.spec.containers.0.env.[name=ROOMCAST_SEEDS]" }
    targets: [{ <<: *to, fieldPaths: ["spec.template.spec.containers.0.env.[name=ROOMCAST_SEEDS]"] }]
  - source: { <<: *from, fieldPath: "template.spec.containers.0.env.[name=ROOMCAST_LISTEN]" }
    targets: [{ <<: *to, fieldPaths: ["spec.template.spec.containers.0.env.[name=ROOMCAST_LISTEN]"] }]
