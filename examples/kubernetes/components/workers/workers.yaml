# What each server with several workers gets: kustomization.yaml copies it. It is not a resource of its own.
apiVersion: v1
kind: PodTemplate
metadata:
  name: roomcast-workers
  annotations:
    config.kubernetes.io/local-config: "true"
template:
  spec:
    containers:
      - name: server
        env:
          # The number of workers, for uvicorn and gunicorn. Change it together with the seeds.
          - name: WEB_CONCURRENCY
            value: "2"
          # One port for each worker, so that the DNS also tells when a worker is gone for good. A worker on an unlisted port stays
          # `unreachable` for 15 minutes after its pod has vanished.
          - name: ROOMCAST_SEEDS
            value: $(ROOMCAST_PEERS):7946-7947
          # Each worker takes the first free port. The component `network-policy` allows the same range, if the network plugin supports `endPort`.
          - name: ROOMCAST_LISTEN
            value: 0.0.0.0:7946-7961
