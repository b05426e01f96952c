# Pods are chosen by `matchExpressions`, because kustomize would add the common labels of your kustomization to `matchLabels`, and emitters
# elsewhere do not have those.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: roomcast
spec:
  podSelector:
    matchExpressions:
      - { key: roomcast, operator: In, values: [server] }
  policyTypes:
    - Ingress
    - Egress
  ingress:
    # The other servers, and emitters: give their pods the label `roomcast: emitter`.
    - from:
        - podSelector:
            matchExpressions:
              - { key: roomcast, operator: In, values: [server, emitter] }
      ports:
        # The ports after the first are for pods with several workers.
        - port: 7946
          endPort: 7961
          protocol: UDP
        # ROOMCAST_REDIS
        - port: 6379
          protocol: TCP
    # Programs that use `POST /emit`, and Prometheus in the namespace `monitoring`. Probes and `kubectl port-forward` need no rule.
    - from:
        - podSelector:
            matchExpressions:
              - { key: roomcast, operator: In, values: [emitter] }
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - port: 9001
          protocol: TCP
    # Clients. `http` is the name of the port in the Deployment.
    - ports:
        - port: http
          protocol: TCP
    # Linkerd and Istio ambient tunnel all TCP ports through one of their own, so clients need the rules for your mesh below. They also let
    # every meshed pod reach ports 9001 and 6379: restrict these with an authorization policy of the mesh.
    # Linkerd:
    # - ports: [{ port: 4143, protocol: TCP }]
    # Istio ambient, and the address from which it passes on probes:
    # - ports: [{ port: 15008, protocol: TCP }]
    # - from: [{ ipBlock: { cidr: 169.254.7.127/32 } }]
    #   ports: [{ port: 9001, protocol: TCP }]
  egress:
    # The other servers.
    - to:
        - podSelector:
            matchExpressions:
              - { key: roomcast, operator: In, values: [server] }
      ports:
        - port: 7946
          endPort: 7961
          protocol: UDP
    # DNS, which is a pod, a cache on the machine or a service of the cloud. Its pods listen on 5353 in OpenShift.
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
        - port: 5353
          protocol: UDP
        - port: 5353
          protocol: TCP
    # Your own: databases and other services, anywhere over TCP. Narrow it down to what your server uses.
    - ports:
        - protocol: TCP
