# Clients from outside, through the Gateway API. With a Gateway that runs Envoy, also list the component `envoy`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - route.yaml
configurations:
  - names.yaml
