# Kong without a database. Use it with common.yaml.
#
# A pod is ready once it has a configuration: post one to /config on its Admin API, https://127.0.0.1:8444 in the pod. To let the
# ingress controller do that, set ingressController.enabled.
env:
  database: "off"

ingressController:
  enabled: false
