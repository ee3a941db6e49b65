-- A configuration that Kong stores in another form than it was sent.
local function set(name, value) return { config = { [name] = value } } end

local function sort_limits(entity)
  local config = entity.config
  if type(config.limits) == "table" then table.sort(config.limits) end
  if config.strategy == "local" then config.sync_rate = -1 end
  return true
end

local function sort_steps(config)
  if type(config.steps) == "table" then table.sort(config.steps) end
  return true
end

return {
  name = "rewrites",
  fields = {
    { config = {
      type = "record",
      fields = {
        { pin = { type = "string" } },
        { realm = { type = "string", default = "home" } },
        { password = { type = "string" } },
        { first = { type = "string" } },
        { last = { type = "string" } },
        { sealed = { type = "string" } },
        { limits = { type = "array", elements = { type = "number" } } },
        { steps = { type = "array", elements = { type = "number" } } },
        { strategy = { type = "string" } },
        { sync_rate = { type = "number" } },
        { timeout_ms = { type = "number", default = 1000 } },
        { account = { type = "number" } },
        { methods = { type = "set", elements = { type = "string" } } },
        { attrs = { type = "map", keys = { type = "string" }, values = { type = "string" } } },
        { token = { type = "string", auto = true } },
      },
      shorthand_fields = {
        { timeout = { type = "number", func = function(seconds) return { timeout_ms = seconds * 1000 } end,
          deprecation = { message = "rewrites: config.timeout is now config.timeout_ms", removal_in_version = "4.0" } } },
      },
      entity_checks = { { custom_entity_check = { field_sources = { "steps" }, fn = sort_steps } } },
    } },
  },
  entity_checks = { { custom_entity_check = { field_sources = { "config" }, fn = sort_limits } } },
  transformations = {
    { input = { "config.pin" }, on_write = function(pin)
      if pin == "bad" then return nil, "the pin is too weak" end
      return set("pin", ngx.md5(pin))
    end },
    { input = { "config.password" }, needs = { "config.realm" },
      on_write = function(password, realm) return set("password", realm .. ":" .. password) end },
    { input = { "config.first", "config.last" },
      on_write = function(first, last) return { config = { first = first:upper(), last = last:upper() } } end },
    { input = { "config.sealed" }, on_write = function(text) return set("sealed", "<" .. text) end,
      on_read = function(text) return set("sealed", text:sub(2)) end },
  },
}
