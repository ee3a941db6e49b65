-- The observer's state. A *record* has the calls, inputs, outputs and lines of one request, or of the
-- *background*: everything outside of requests. A *call* is one run of a plugin's handler or timer.
local records = {}

-- A plugin may look up names without end, and compute them from a large value.
local MAX_INPUTS = 200
local MAX_NAME_BYTES = 100

local running = coroutine.running
local calls_by_thread = setmetatable({}, { __mode = "k" })

local function to_set(list)
  local set = {}
  for _, item in ipairs(list or {}) do
    set[item] = true
  end
  return set
end

-- `observer.rs` describes the instructions.
function records.create(instructions)
  return {
    instructions = instructions, skip = to_set(instructions.skip), credential_names = to_set(instructions.credential_names),
    absent_consumers = to_set(instructions.absent_consumers),
    calls = {}, inputs = {}, known_inputs = {}, outputs = {}, lines = {}, new_cache_keys = {}, due_timers = {},
    waited_seconds = 0, skipped_seconds = 0,
  }
end

records.background = records.create({})
records.request = records.create({})

function records.get_call()
  return calls_by_thread[running() or "main"]
end

function records.set_call(call)
  calls_by_thread[running() or "main"] = call
end

-- `need` is a `MissingPart` of `run.rs`.
function records.add_need(need)
  local call = records.get_call()
  if call then
    call.needs[need] = true
  end
end

-- `kind` and `name` make a `PluginInput` of `run.rs`.
function records.add_input(kind, name)
  local call = records.get_call()
  if not call or not SETUP.tested[call.plugin] or #(name or "") > MAX_NAME_BYTES then
    return
  end
  local record = call.record
  local key = kind .. ":" .. (name or "")
  if not record.known_inputs[key] and #record.inputs < MAX_INPUTS then
    record.known_inputs[key] = true
    table.insert(record.inputs, { kind = kind, name = name })
  end
end

local function collect_texts(value, texts, seen)
  if type(value) == "string" then
    table.insert(texts, value)
  elseif type(value) == "table" and not seen[value] then
    seen[value] = true
    for _, inner in pairs(value) do
      collect_texts(inner, texts, seen)
    end
  end
  return texts
end

function records.list_config_texts(call)
  return collect_texts(call.config, {}, {})
end

-- The order of `pairs` differs from one process to the next.
function records.sort_keys(set)
  local keys = {}
  for key in pairs(set) do
    table.insert(keys, key)
  end
  table.sort(keys)
  return keys
end

-- JSON would encode an empty list as an object.
function records.unless_empty(list)
  return list[1] and list or nil
end

return records
