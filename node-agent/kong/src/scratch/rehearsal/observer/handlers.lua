-- Wraps the handlers of all plugins, so that each phase becomes a call.
local calls = require "kctl.calls"
local context = require "kctl.context"
local database = require "kctl.database"
local environment = require "kctl.environment"
local lines = require "kctl.lines"
local records = require "kctl.records"
local response = require "kctl.response"
local schemas = require "kctl.schemas"

local handlers = {}

local PHASES = { "init_worker", "configure", "rewrite", "access", "response", "header_filter", "body_filter", "log" }
local IS_BACKGROUND = { init_worker = true, configure = true }
local MAY_ANSWER = { rewrite = true, access = true }

local function observe_phase(plugin, handler, phase)
  local method = handler[phase]
  return function(self, config, ...)
    -- A plugin may call another plugin's handler as a library.
    if records.get_call() then
      return method(self, config, ...)
    end
    local record = IS_BACKGROUND[phase] and records.background or records.request
    if record.skip[plugin] then
      return
    end
    if not IS_BACKGROUND[phase] then
      context.prepare(record)
      response.observe_log()
      schemas.transform_new_values(plugin, config)
    end

    local call = calls.create(record, plugin, phase, config)
    -- A call counts as the answer until it has returned without one.
    call.has_answered = MAY_ANSWER[phase]
    record.last_call = call
    environment.check_config(call)
    database.check_config(call)
    return calls.run(call, method, self, config, ...)
  end
end

-- Handlers may inherit from each other, so all methods are read before any is replaced.
function handlers.observe(plugins)
  local replacements = {}
  for _, plugin in ipairs(plugins) do
    for _, phase in ipairs(PHASES) do
      if plugin.handler[phase] then
        table.insert(replacements, { plugin.handler, phase, observe_phase(plugin.name, plugin.handler, phase) })
      end
    end
  end
  for _, replacement in ipairs(replacements) do
    rawset(unpack(replacement))
  end
end

-- A handler that answers the request never returns.
function handlers.close_last_call()
  local call = records.request.last_call
  if not call then
    return
  end
  calls.stop_counting(call)
  -- After `ngx.say`, in contrast, the handler goes on.
  if ngx.ctx.delayed_response then
    lines.stop(call)
  end
end

return handlers
