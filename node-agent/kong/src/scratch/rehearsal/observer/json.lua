-- Notes the fields that plugins read in JSON from the client, the upstream or a service.
local records = require "kctl.records"
local request = require "kctl.request"
local response = require "kctl.response"
local spy = require "kctl.spy"

local json = {}

local function note_service_field(name)
  records.add_need("service")
  records.add_input("service_field", name)
end

local function note_decoded(value, text)
  if type(text) ~= "string" then
    return
  end
  local call = records.get_call()
  local record = call.record
  if call.needs.service and #text == record.instructions.service_body_bytes then
    spy.on_fields(value, note_service_field)
  elseif record.address and #text == record.instructions.upstream_body_bytes then
    response.note_decoded_body(value)
  elseif text == record.body then
    request.note_decoded_body(value)
  end
end

local is_observed = setmetatable({}, { __mode = "k" })

local function observe_codec(codec)
  if not is_observed[codec] then
    is_observed[codec] = true
    spy.after(codec, "decode", note_decoded)
    local create = codec.new
    codec.new = function()
      return observe_codec(create())
    end
  end
  return codec
end

function json.observe()
  observe_codec(require "cjson.safe")
  observe_codec(require "cjson")
end

return json
