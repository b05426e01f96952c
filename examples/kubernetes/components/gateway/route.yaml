apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: chat
  labels:
    # For the component `envoy`.
    roomcast: clients
spec:
  parentRefs:
    # Your Gateway.
    - name: gateway
  hostnames:
    - chat.example
  rules:
    - backendRefs:
        - name: chat
          port: 80
