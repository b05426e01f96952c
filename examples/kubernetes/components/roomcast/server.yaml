# What each server gets: kustomization.yaml copies it into your Deployment or StatefulSet. It is not a resource of its own.
apiVersion: v1
kind: PodTemplate
metadata:
  name: roomcast
  annotations:
    config.kubernetes.io/local-config: "true"
template:
  metadata:
    labels:
      # The service and the policies find the pods by it.
      roomcast: server
    annotations:
      # The name of the service. With `namePrefix` or `nameSuffix` it becomes the new one, because of names.yaml.
      roomcast-peers: roomcast-peers
  spec:
    # Spreads the pods of each revision over nodes and zones. As a preference, it never keeps a pod from starting.
    # Only for a server without a podAntiAffinity of its own. Unlike topologySpreadConstraints, it also works on nodes without a zone.
    affinity:
      podAntiAffinity:
        preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm:
              topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  roomcast: server
              matchLabelKeys: [pod-template-hash]
          - weight: 50
            podAffinityTerm:
              topologyKey: topology.kubernetes.io/zone
              labelSelector:
                matchLabels:
                  roomcast: server
              matchLabelKeys: [pod-template-hash]
    containers:
      - name: server
        env:
          - name: POD_NAME
            valueFrom:
              fieldRef:
                fieldPath: metadata.name
          - name: POD_IP
            valueFrom:
              fieldRef:
                fieldPath: status.podIP
          # Only for a StatefulSet, where a pod can start while its predecessor of the same name still runs. After a forced delete, the
          # predecessor would otherwise lose its id, and all clients with replay would reload.
          - name: ROOMCAST_POD_UID
            valueFrom:
              fieldRef:
                fieldPath: metadata.uid
          # For pods with IPv6 addresses: [::]:7946.
          - name: ROOMCAST_LISTEN
            value: 0.0.0.0:7946
          - name: ROOMCAST_PEERS
            valueFrom:
              fieldRef:
                fieldPath: metadata.annotations['roomcast-peers']
          - name: ROOMCAST_SEEDS
            value: $(ROOMCAST_PEERS):7946
          - name: ROOMCAST_SECRET
            valueFrom:
              secretKeyRef:
                name: roomcast
                key: secret
          # Only set while the secret is changed.
          - name: ROOMCAST_ALSO_ACCEPT
            valueFrom:
              secretKeyRef:
                name: roomcast
                key: also-accept
                optional: true
          # Replay keeps the second copy of a message on another node. docs/kubernetes.md shows how to name the zone instead.
          # Before Kubernetes 1.35, pods lack the zone's label: run one Deployment for each zone, with that label and a `nodeSelector`.
          - name: ROOMCAST_FAILURE_DOMAIN
            valueFrom:
              fieldRef:
                fieldPath: spec.nodeName
        lifecycle:
          preStop:
            # New clients are still sent here until the load balancer knows that the pod ends. docs/load-balancers.md says how long yours takes.
            sleep:
              seconds: 40
        # Only for a server without a readiness probe of its own.
        startupProbe:
          httpGet:
            path: /startupz
            port: 9001
          periodSeconds: 1
          timeoutSeconds: 6
          failureThreshold: 60
        # Does not depend on other servers: a split must not make Kubernetes restart pods.
        livenessProbe:
          httpGet:
            path: /livez
            port: 9001
          # The server itself waits 5 s for a part that does not answer, and then says which.
          timeoutSeconds: 6
          # A server that does not answer cannot end in order.
          terminationGracePeriodSeconds: 10
        readinessProbe:
          httpGet:
            path: /readyz
            port: 9001
          periodSeconds: 2
          # The answer waits for the event loop of Node.js. With the default of 1 s, a busy pod would leave its clients to the others.
          timeoutSeconds: 6
