-- Replaces kong/db/init.lua: `kong.db`, through which plugins read entities.
--
-- As in Kong, each kind of entity has a DAO, and the DAO's `strategy` talks to the datastore.
local host = require "kong.standin.host"

local M = {}

-- The entities of Kong and its bundled plugins. The stand-in stores only the first five kinds.
local KINDS = [[services routes consumers plugins keyauth_credentials upstreams targets certificates
  ca_certificates snis keys key_sets vaults workspaces acls basicauth_credentials
  hmacauth_credentials jwt_secrets oauth2_credentials oauth2_tokens sessions]]
local UNSUPPORTED_METHODS = { "insert", "update", "upsert", "delete", "select_by_cache_key" }

-- Copies an entity into the form that plugins see, in which an empty field is nil.
function M.without_nulls(value)
  if type(value) ~= "table" then return value end
  local out = {}
  for key, item in pairs(value) do
    if item ~= host.null then out[key] = M.without_nulls(item) end
  end
  return out
end

local function unsupported() return nil, "this query is not part of the stand-in" end

local function new_strategy(kind)
  local strategy = {
    select = function(_, key) return host.db_select(kind, type(key) == "table" and key.id or key) end,
    select_by_field = function(_, field, value) return host.db_find(kind, field, value) end,
    page = function() return host.db_list(kind) end,
  }
  for _, name in ipairs(UNSUPPORTED_METHODS) do strategy[name] = unsupported end
  return strategy
end

local function new_dao(kind)
  local dao = { strategy = new_strategy(kind) }
  function dao:select(key) return M.without_nulls(self.strategy:select(key)) end
  function dao:page() return M.without_nulls(self.strategy:page()) end
  function dao:each()
    local rows = self:page()
    return function() return table.remove(rows, 1) end
  end
  function dao:cache_key(key, ...)
    return table.concat({ kind, type(key) == "table" and key.id or key, ... }, ":")
  end
  for _, name in ipairs(UNSUPPORTED_METHODS) do
    dao[name] = function(self, ...) return self.strategy[name](self.strategy, ...) end
  end
  return setmetatable(dao, { __index = function(_, name)
    local field = tostring(name):match("^select_by_(.+)$")
    return field and function(self, value)
      return M.without_nulls(self.strategy:select_by_field(field, value))
    end
  end })
end

-- Gives `db` a DAO for this kind of entity, unless it has one, and returns the DAO.
function M.add_dao(db, kind)
  db.daos[kind] = db.daos[kind] or new_dao(kind)
  return db.daos[kind]
end

-- `strategy` is "postgres" or "off".
function M.new(strategy)
  local db = { strategy = strategy, daos = {}, connector = { query = unsupported } }
  for kind in KINDS:gmatch("%S+") do M.add_dao(db, kind) end
  -- Other versions of Kong have other entities, so every name works.
  return setmetatable(db, { __index = M.add_dao })
end

return M
