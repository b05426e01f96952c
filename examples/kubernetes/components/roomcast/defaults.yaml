# Defaults that a server's own `env` overrides. A server with its own `envFrom` has to list this ConfigMap there, first.
apiVersion: v1
kind: ConfigMap
metadata:
  name: roomcast-defaults
data:
  # The clients of a failed node need about 55 s to return, and with long-polling up to twice as long. The default is 60 s.
  ROOMCAST_MISSED_TIME: 3m
  # The memory limits allow for this much. Unless it is set, the backlog of slow clients can reach 512 MiB.
  ROOMCAST_CLIENT_MEMORY_BYTES: 64MiB
