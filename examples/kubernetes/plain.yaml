# What the component `roomcast` does, as plain YAML for a Helm chart or for manifests without Kustomize. Copy the Services, and merge the rest
# into your Deployment. Each release needs its own secret or its own ROOMCAST_CLUSTER, because pods reuse each other's addresses. In one
# namespace, each also needs its own names for the Services and its own value for the label `roomcast`.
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
    # New pods use this name to get around cached DNS answers.
    - name: roomcast
      port: 7946
      protocol: UDP
    - name: status
      port: 9001
---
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
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: my-server
spec:
  replicas: 3
  selector:
    matchLabels:
      app: my-server
  # All new pods start before the old ones end, so that most clients move once. Leave it out in a StatefulSet.
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 100%
      maxUnavailable: 0
  template:
    metadata:
      labels:
        app: my-server
        roomcast: server
    spec:
      # The pause below, at most 120 s, and up to 26 s in which the server drains.
      terminationGracePeriodSeconds: 150
      # Spreads the pods of each revision over nodes and zones. As a preference, it never keeps a pod from starting.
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
          image: my-server
          env:
            # Your port for clients: a new pod is not ready until it listens there. Also `3000/healthz`, or `none` if it accepts no clients.
            - name: ROOMCAST_APP_PROBE
              value: "3000"
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            # In a StatefulSet, where a pod can start while its predecessor of the same name still runs:
            #- name: ROOMCAST_POD_UID
            #  valueFrom:
            #    fieldRef:
            #      fieldPath: metadata.uid
            - name: ROOMCAST_LISTEN
              value: 0.0.0.0:7946
            - name: ROOMCAST_SEEDS
              value: roomcast-peers:7946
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
            - name: ROOMCAST_FAILURE_DOMAIN
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            # The memory formula allows for this much. Unless it is set, the backlog of slow clients can reach 512 MiB.
            - name: ROOMCAST_CLIENT_MEMORY_BYTES
              value: 64MiB
            # The clients of a failed node need about 55 s to return, and with long-polling up to twice as long. The default is 60 s.
            - name: ROOMCAST_MISSED_TIME
              value: 3m
          lifecycle:
            preStop:
              # New clients are still sent here until the load balancer knows that the pod ends. On nodes with a short notice, set 5.
              sleep:
                seconds: 40
          # Your server serves its status on this port, for example with ROOMCAST_STATUS=0.0.0.0:9001.
          startupProbe:
            httpGet:
              path: /startupz
              port: 9001
            periodSeconds: 1
            timeoutSeconds: 6
            failureThreshold: 60
          livenessProbe:
            httpGet:
              path: /livez
              port: 9001
            timeoutSeconds: 6
            terminationGracePeriodSeconds: 10
          readinessProbe:
            httpGet:
              path: /readyz
              port: 9001
            periodSeconds: 2
            timeoutSeconds: 6
