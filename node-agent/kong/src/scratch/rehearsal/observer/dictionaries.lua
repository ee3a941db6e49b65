-- Records what tested plugins write to shared dictionaries, and lets their entries expire early.
local outputs = require "kctl.outputs"
local records = require "kctl.records"
local spy = require "kctl.spy"

local dictionaries = {}

local WRITES = "set safe_set add safe_add replace incr delete expire lpush rpush lpop rpop"

-- The keys that requests have written, by dictionary; each with its last operation.
local written = {}

-- What Kong keeps there shows in the calls that a cache saves.
local function is_kongs_cache(name)
  return name:find("^kong_.*cache") or name == "kong_locks" or name == "kong_secrets"
end

local function observe_write(name, dictionary, operation)
  spy.before(dictionary, operation, function(_, key, ...)
    local call = records.get_call()
    outputs.add("dictionary", outputs.join_arguments(" ", name, operation, key, ...))
    if SETUP.tested[call.plugin] and call.record ~= records.background and type(key) == "string" then
      records.add_input("state")
      written[dictionary][key] = operation
    end
  end)
end

function dictionaries.observe()
  for name, dictionary in pairs(ngx.shared) do
    if not is_kongs_cache(name) then
      written[dictionary] = {}
      for operation in WRITES:gmatch("%S+") do
        observe_write(name, dictionary, operation)
      end
    end
  end
end

-- Drops the entries that would expire anyway; with `operation`, only those that it wrote last.
function dictionaries.expire(operation)
  for dictionary, keys in pairs(written) do
    for key, last_operation in pairs(keys) do
      if operation == nil or operation == last_operation then
        keys[key] = nil
        if (dictionary:ttl(key) or 0) > 0 then
          dictionary:delete(key)
        end
      end
    end
  end
end

return dictionaries
