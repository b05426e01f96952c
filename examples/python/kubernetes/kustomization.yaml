# The Python example as three pods with two workers each: `kubectl apply -k examples/python/kubernetes`. It takes the manifests of the chat
# in Rust, with another image and more memory.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../kubernetes
components:
  - ../../kubernetes/components/workers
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
                image: roomcast-python
                args: null
                env:
                  - name: UVICORN_PORT
                    value: "3000"
                  - name: ROOMCAST_STATUS
                    value: 0.0.0.0:9001
                  - { name: ROOMCAST_HTTP, $patch: delete }
                  - { name: ROOMCAST_ADMIN, $patch: delete }
                  - { name: RUST_LOG, $patch: delete }
                  - { name: TOKIO_WORKER_THREADS, $patch: delete }
                resources:
                  requests:
                    cpu: 200m
                    memory: 320Mi
                  limits:
                    # For two workers and 1,000 clients, by the formula in docs/kubernetes.md.
                    memory: 1Gi
