-- Ignores an error in a plugin's `init_worker` that follows a failed use of the database, which a
-- scratch Kong lacks. Every other error reaches Kong's log as usual.
--
-- It is the first `kong.lua` on the Lua path, so nginx's `require "kong"` runs it.

local has_missed_database = false

local function check(result, ...)
  has_missed_database = has_missed_database or result == nil
  return result, ...
end

-- Notices missing results, and missing methods: some exist only for Postgres. It changes the object
-- in place, because a plugin may have kept it while it loaded.
local function observe(object)
  local real = setmetatable({}, getmetatable(object))
  for key, member in pairs(object) do
    rawset(real, key, member)
    object[key] = nil
  end
  setmetatable(object, { __newindex = real, __index = function(_, key)
    local member = check(real[key])
    if type(member) ~= "function" then
      return member
    end
    return function(_, ...)
      return check(member(real, ...))
    end
  end })
end

local function excuse(init_worker)
  return function(...)
    has_missed_database = false
    local succeeded, failure = pcall(init_worker, ...)
    if not succeeded and not has_missed_database then
      error(failure, 0)
    end
  end
end

local Kong = require "kong.init"
local Lenient = setmetatable({}, { __index = Kong })

function Lenient.init()
  Kong.init()
  observe(kong.db.connector)
  for _, dao in pairs(kong.db.daos) do
    observe(dao.strategy)
  end
  for _, plugin in ipairs(kong.db.plugins:get_handlers()) do
    if plugin.handler.init_worker then
      rawset(plugin.handler, "init_worker", excuse(plugin.handler.init_worker))
    end
  end
end

return Lenient
