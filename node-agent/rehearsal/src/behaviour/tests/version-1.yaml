# Every later kctl must read this file. Never change it.
kctl_behaviour: 1
kong:
  version: 3.4.2
  stand_in: false
plugins:
  guard: 1.0.0
arguments:
  fields:
  - key=****
  files:
  - kong.yaml
  probes:
  - GET /
  probe_host: example.test
  probe_headers:
  - 'x-a: b'
  network: true
configurations:
  guard: 0123456789ab
background_errors:
- plugin: guard
  phase: init_worker
  message: 'handler.lua: boom'
groups:
- plugin: guard
  route: pay
  probe: true
  https: true
  consumer: ann
  credentials:
  - key-auth
  requests:
  - name: probe GET /
    method: GET
    path: /?k=${guard.key|url}
    headers:
    - 'authorization: Basic ${base64}ann:${guard.key}${end}'
    body: ${3 times 0}${dollar}{a}
    expected_status: 200
    results:
    - status: 200
      reaches_upstream: true
      from_plugins:
        client header x-a: ${guard.key} ${time} ${uuid}
        client header x-b: ${optional}
        upstream argument id: ${varies}
        upstream body.roles[]: '"a","b"'
        upstream header accept: ${removed}
      from_kong:
        client body.message: '"Hello from the upstream"'
        client header via: kong/3.4.2
        upstream address: http://pay:80
        upstream method: GET
        upstream path: /
  - name: probe GET / with the method PUT
    method: PUT
    path: /
    upstream_answers:
      name: 404 without a body
      status: 404
    service_answers:
      meaning: denies
      reply:
        name: 401 with invented JSON
        status: 401
        headers:
        - 'content-type: application/json'
        body: '{}'
    results:
    - status: 401
      status_without_plugins: 404
      random_statuses:
      - timeout
      - crash
      - 401
      reaches_upstream: false
      answered_by: key-auth
      bypass:
        skipped:
        - key-auth
        result:
          status: incomplete
          reaches_upstream: true
          errors:
          - plugin: guard
            phase: body_filter
            message: 'handler.lua: boom'
complete: true
