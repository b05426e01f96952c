# For backends that use `POST /emit` or a Redis emitter. Unlike `roomcast-peers`, it leads only to ready pods.
apiVersion: v1
kind: Service
metadata:
  name: roomcast-emit
  labels:
    # Not `peers`, or Prometheus would scrape each pod twice.
    roomcast: emit
spec:
  selector:
    roomcast: server
  ports:
    - name: status
      port: 9001
    # Refuses connections unless the servers have ROOMCAST_REDIS=0.0.0.0:6379.
    - name: redis
      port: 6379
