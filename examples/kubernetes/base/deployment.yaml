# A server of your own looks like this. The component `roomcast` needs the label `roomcast: server`, and the status on port 9001.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: chat
  labels:
    roomcast: server
spec:
  replicas: 3
  selector:
    matchLabels:
      app: chat
  template:
    metadata:
      labels:
        app: chat
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: chat
          image: roomcast-chat
          imagePullPolicy: IfNotPresent
          # For the chat example only. A server of your own needs no arguments, and sets ROOMCAST_STATUS to 0.0.0.0:9001 instead.
          args:
            - --node
          env:
            - name: ROOMCAST_HTTP
              value: 0.0.0.0:3000
            - name: ROOMCAST_ADMIN
              value: 0.0.0.0:9001
            - name: RUST_LOG
              value: info
            # The default is one for each core of the node, and each takes memory.
            - name: TOKIO_WORKER_THREADS
              value: "4"
          ports:
            - name: http
              containerPort: 3000
          # The component makes this the startup probe, so a rollout waits until new pods listen. Remove it if yours accept no clients.
          # Under Linkerd, a TCP probe always passes: use `httpGet`, or set ROOMCAST_APP_PROBE.
          readinessProbe:
            tcpSocket:
              port: http
          resources:
            requests:
              cpu: 100m
              memory: 128Mi
            # No CPU limit: it delays the messages of all clients once it is reached.
            # If you need one, keep it well above the target of an autoscaler. The examples roll out with 200m, and are `suspect` when saturated at 50m.
            limits:
              # For 1,000 clients, by the formula in docs/kubernetes.md. Add 6 KiB for each room with a presence list, 100 KiB for each emitter,
              # and 5 MiB for each other server if forwarding is busy. A forwarded client that stops reading holds up to 64 KiB, and 256 KiB
              # together with the others of its room. Redis emitters' messages of several megabytes need twelve times the largest as JSON, or
              # eight times with MALLOC_MMAP_THRESHOLD_=131072.
              memory: 336Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop:
                - ALL
