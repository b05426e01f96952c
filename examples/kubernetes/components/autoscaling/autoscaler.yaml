# kustomization.yaml gives the autoscaler the name of your server, and fills in each `server` below.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: roomcast-autoscaler
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: server
    name: server
  # With fewer than three, a failed node cannot be told from a partition.
  minReplicas: 3
  maxReplicas: 10
  metrics:
    # Only the server's container, so that sidecars do not count.
    - type: ContainerResource
      containerResource:
        name: cpu
        container: server
        # Half of what one event loop can use. A percentage would refer to the CPU request, and add nearly idle pods if that is 100m.
        # A CPU limit must be well above this target: a throttled pod cannot exceed its limit, so pods would be added late or never.
        target:
          type: AverageValue
          averageValue: 500m
  behavior:
    scaleUp:
      # Rebalancing takes about three minutes after a scale-up. The load of its reconnects must not add more pods.
      stabilizationWindowSeconds: 180
      # A server starts at most one run of rebalancing in five minutes.
      policies:
        - type: Percent
          value: 100
          periodSeconds: 300
    # All clients of a removed pod reconnect, so pods stay through a dip, and then end one at a time.
    scaleDown:
      stabilizationWindowSeconds: 900
      policies:
        - type: Pods
          value: 1
          periodSeconds: 300
