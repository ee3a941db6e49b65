-- Keeps `kong.cache` from repeating the answer of a service after the stub has changed it.
--
-- Only the entries of calls that asked a service are dropped. A purge would be slower, and would
-- lose what plugins have stored in `init_worker`.
local records = require "kctl.records"
local spy = require "kctl.spy"

local cache = {}

local service_keys = {}
local is_observed = false

local function note_key(_, key)
  if service_keys[key] then
    records.add_need("service")
    records.add_input("service")
  elseif type(key) == "string" then
    local ttl, _, value = kong.cache:probe(key)
    if ttl == nil and value == nil then
      local call = records.get_call()
      call.record.new_cache_keys[key] = call
    end
  end
end

-- Runs between the records of two requests.
function cache.turn(last, upcoming)
  -- Only a worker has the cache.
  if not is_observed then
    is_observed = true
    spy.before(kong.cache, "get safe_set", note_key)
  end
  for key, call in pairs(last.new_cache_keys) do
    service_keys[key] = call.needs.service
  end
  if last.instructions.service_generation ~= upcoming.instructions.service_generation then
    for key in pairs(service_keys) do
      kong.cache:invalidate_local(key)
    end
    service_keys = {}
  end
end

return cache
