# What the servers may receive and send; the network drops everything else. Not needed where no policy selects your pods.
# Service meshes do not intercept UDP. For their TCP, Linkerd and Istio ambient need the commented rules of the policy.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - network-policy.yaml
