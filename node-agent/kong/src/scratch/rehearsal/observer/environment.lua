-- Notes when a plugin uses an environment variable that only the node's Kong has.
local records = require "kctl.records"
local spy = require "kctl.spy"

local environment = {}

local function is_withheld_reference(text)
  local name = type(text) == "string" and text:match("^{vault://env/([^/?#}]+)")
  if not name then
    return false
  end
  local prefix = text:match("[?&]prefix=([^&#}]*)") or kong.configuration.vault_env_prefix or ""
  return SETUP.withheld_variables[(prefix .. name):gsub("-", "_"):upper()]
end

-- Kong resolves references before the call, and keeps them in the configuration's field `$refs`.
function environment.check_config(call)
  if not next(SETUP.withheld_variables) then
    return
  end
  for _, text in ipairs(records.list_config_texts(call)) do
    if is_withheld_reference(text) then
      call.needs.variable = true
    end
  end
end

function environment.observe_getenv()
  spy.before(os, "getenv", function(name)
    if SETUP.withheld_variables[name] then
      records.add_need("variable")
    end
  end)
end

function environment.observe_pdk()
  spy.before(kong.vault, "get", function(reference)
    if is_withheld_reference(reference) then
      records.add_need("variable")
    end
  end)
end

return environment
