# The chat example with every component and with other names, to see that they fit together.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namePrefix: eu-
resources:
  - ../../examples/kubernetes/base
components:
  - ../../examples/kubernetes/components/roomcast
  - ../../examples/kubernetes/components/short-notice
  - ../../examples/kubernetes/components/autoscaling
  - ../../examples/kubernetes/components/network-policy
  - ../../examples/kubernetes/components/gateway
  - ../../examples/kubernetes/components/envoy
  - ../../examples/kubernetes/components/prometheus
