# A server of your own looks like this. Of all this, the component `roomcast` only needs the label `roomcast: server`.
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
          args:
            - --node
          env:
            - name: ROOMCAST_HTTP
              value: 0.0.0.0:3000
            - name: ROOMCAST_ADMIN
              value: 0.0.0.0:9001
            - name: RUST_LOG
              value: info
          ports:
            - name: http
              containerPort: 3000
          resources:
            requests:
              cpu: 100m
              memory: 128Mi
            # No CPU limit: it delays the messages of all clients once it is reached.
            limits:
              # For 1,000 clients, by the formula in docs/kubernetes.md.
              memory: 320Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop:
                - ALL
