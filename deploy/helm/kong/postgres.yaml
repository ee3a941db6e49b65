# Kong with a Postgres that you run, and without the ingress controller. Use it with common.yaml.
#
#   kubectl create secret generic kong-postgres --from-literal password=PASSWORD
env:
  database: postgres
  pg_host: postgres
  pg_database: kong
  pg_user: kong
  pg_password:
    valueFrom:
      secretKeyRef: {name: kong-postgres, key: password}

ingressController:
  enabled: false
