-- Notes when a plugin looks for something that only the gateway's database has.
local records = require "kctl.records"

local database = {}

-- This Kong has only a few of the gateway's entities, so an empty result proves nothing.
function database.observe(db)
  local function check(result, ...)
    if not result or (type(result) == "table" and next(result) == nil) then
      records.add_need("database")
    end
    return result, ...
  end
  local function observe_strategy(strategy)
    return setmetatable({}, { __index = function(_, key)
      local member = strategy[key]
      if type(member) ~= "function" then
        -- A plugin's own queries exist only for Postgres.
        return (check(member))
      end
      return function(_, ...)
        return check(member(strategy, ...))
      end
    end })
  end
  for _, dao in pairs(db.daos) do
    dao.strategy = observe_strategy(dao.strategy)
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
