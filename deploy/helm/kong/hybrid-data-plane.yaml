# The data planes for hybrid-control-plane.yaml. Use it with common.yaml, which puts them into the group of their control plane.
env:
  role: data_plane
  database: "off"
  cluster_cert: /etc/secrets/kong-cluster-cert/tls.crt
  cluster_cert_key: /etc/secrets/kong-cluster-cert/tls.key
  # The Service of the release kong-cp.
  cluster_control_plane: kong-cp-kong-cluster:8005

secretVolumes: [kong-cluster-cert]

ingressController:
  enabled: false
