# The control plane of Kong's hybrid mode, as the release kong-cp. Use it with common.yaml and postgres.yaml.
#
#   openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:secp384r1 -days 1095 -subj /CN=kong_clustering \
#       -keyout cluster.key -out cluster.crt
#   kubectl create secret tls kong-cluster-cert --cert cluster.crt --key cluster.key
env:
  role: control_plane
  cluster_cert: /etc/secrets/kong-cluster-cert/tls.crt
  cluster_cert_key: /etc/secrets/kong-cluster-cert/tls.key

secretVolumes: [kong-cluster-cert]

cluster:
  enabled: true
  tls: {enabled: true}

proxy:
  enabled: false
