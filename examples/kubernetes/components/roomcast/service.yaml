# Where the servers find each other: a name that resolves to the address of every pod.
apiVersion: v1
kind: Service
metadata:
  name: roomcast-peers
  labels:
    roomcast: peers
spec:
  clusterIP: None
  # A server is ready when it has found the others, so they have to be listed before they are ready.
  publishNotReadyAddresses: true
  selector:
    roomcast: server
  ports:
    # New pods use this name to get around cached DNS answers. With another name, or without CoreDNS, the first pods wait up to 40 s.
    - name: roomcast
      port: 7946
      protocol: UDP
    # For Prometheus, which scrapes each pod.
    - name: status
      port: 9001
