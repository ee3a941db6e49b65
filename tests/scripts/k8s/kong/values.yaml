image: {repository: kong, tag: 3.9.1}
replicaCount: 1
podAnnotations: {}
customEnv: {}
secretVolumes: []
deployment: {initContainers: [], userDefinedVolumes: [], userDefinedVolumeMounts: []}
proxy: {enabled: true}
cluster: {enabled: false}

# Each becomes a variable KONG_NAME. There is no kong.conf.
env:
  database: "off"
  prefix: /kong_prefix/
  lua_package_path: /opt/?.lua;/opt/?/init.lua;;
  nginx_worker_processes: "2"
  admin_listen: 127.0.0.1:8444 http2 ssl
  status_listen: 0.0.0.0:8100
  proxy_access_log: /dev/stdout
  admin_access_log: /dev/stdout
  proxy_error_log: /dev/stderr
  admin_error_log: /dev/stderr
  status_error_log: /dev/stderr
