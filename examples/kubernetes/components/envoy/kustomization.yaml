# For a Gateway that runs Envoy, such as Envoy Gateway. List it after the component `gateway`.
# Envoy ends a request after 15 s, and a quiet client's long poll lasts until the next ping, which comes every 25 s.
# This is a component of its own because GKE's controller rejects a route that has `timeouts`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target:
      kind: HTTPRoute
      labelSelector: roomcast=clients
    patch: |-
      - { op: add, path: /spec/rules/0/timeouts, value: { request: 0s } }
