# What the servers may receive and send; the network drops everything else. Not needed where no policy selects your pods.
# Service meshes do not intercept UDP.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - network-policy.yaml
