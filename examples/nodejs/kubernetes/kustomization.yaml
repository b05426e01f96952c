# The Node.js example as a cluster of three servers: `kubectl apply -k examples/nodejs/kubernetes`. It takes the manifests of the chat in Rust,
# with another image and more memory.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../kubernetes
patches:
  - patch: |-
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: chat
      spec:
        template:
          spec:
            containers:
              - name: chat
                image: roomcast-nodejs
                args: null
                env:
                  - name: PORT
                    value: "3000"
                  - name: ROOMCAST_STATUS
                    value: 0.0.0.0:9001
                  - { name: ROOMCAST_HTTP, $patch: delete }
                  - { name: ROOMCAST_ADMIN, $patch: delete }
                  - { name: RUST_LOG, $patch: delete }
                  - { name: TOKIO_WORKER_THREADS, $patch: delete }
                resources:
                  requests:
                    memory: 256Mi
                  limits:
                    # For 1,000 clients, by the formula in docs/kubernetes.md.
                    memory: 512Mi
