# For nodes that give their pods less time than the `preStop` pause and the shutdown need, such as spot instances. A server only gets SIGTERM
# after the pause, so this shortens it. List it after the component `roomcast`.
# In rollouts, a slower load balancer then sends some requests to ended pods, and those clients reconnect.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target:
      group: apps
      labelSelector: roomcast=server
    patch: |-
      - { op: replace, path: /spec/template/spec/containers/0/lifecycle/preStop/sleep/seconds, value: 5 }
