-- Notes when a plugin looks for something that only the gateway's database has.
local records = require "kctl.records"

local database = {}

-- The absent consumers that a plugin has looked for. Kong caches such a miss.
local missed_consumers = {}

-- The agent has looked up on the node the consumers that configurations name.
local function is_absent_on_node(key_or_field, value)
  local key = type(key_or_field) == "table" and key_or_field.id or value
  local call = records.get_call()
  if call and records.request.absent_consumers[key] then
    missed_consumers[key] = true
    call.absent_consumer = key
    return true
  end
end

function database.check_config(call)
  for _, text in ipairs(next(missed_consumers) and records.list_config_texts(call) or {}) do
    call.absent_consumer = missed_consumers[text] and text or call.absent_consumer
  end
end

-- This Kong has only a few of the gateway's entities, so an empty result proves nothing.
function database.observe(db)
  local function check(result, ...)
    if not result or (type(result) == "table" and next(result) == nil) then
      records.add_need("database")
    end
    return result, ...
  end
  local function observe_strategy(strategy, has_consumers)
    return setmetatable({}, { __index = function(_, key)
      local member = strategy[key]
      if type(member) ~= "function" then
        -- A plugin's own queries exist only for Postgres.
        return (check(member))
      end
      return function(_, ...)
        if has_consumers and is_absent_on_node(...) then
          return member(strategy, ...)
        end
        return check(member(strategy, ...))
      end
    end })
  end
  for name, dao in pairs(db.daos) do
    dao.strategy = observe_strategy(dao.strategy, name == "consumers")
  end
  -- The tables of plugins that this Kong does not load.
  setmetatable(db.daos, { __index = function() records.add_need("database") end })

  local connector = db.connector
  db.connector = setmetatable({}, { __index = function(_, key)
    records.add_need("database")
    return connector[key]
  end })
end

return database
