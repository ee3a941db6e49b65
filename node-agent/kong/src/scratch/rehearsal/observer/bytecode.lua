-- Finds the lines that can run, the constants and the names in a Lua file, without running it.
local util = require "jit.util"
local bit = require "bit"
local records = require "kctl.records"

local bytecode = {}

-- The opcodes of LuaJIT 2.1 (lj_bc.h). Its module with their names is not always installed.
local OP = {
  ISEQS = 6, ISNES = 7, ISEQN = 8, ISNEN = 9, ISF = 15, MOV = 18, KSTR = 39, KSHORT = 41, KNUM = 42, UGET = 45,
  USETV = 46, USETS = 47, USETN = 48, USETP = 49, UCLO = 50, FNEW = 51, TDUP = 53, GGET = 54, TGETV = 56, TGETS = 57,
  TSETV = 60, TSETS = 61, TSETB = 62, CALLMT = 67, CALLT = 68, ISNEXT = 72, RETM = 73, RET = 74,
  RET0 = 75, RET1 = 76, FORI = 77, FORL = 79, ITERL = 82, JMP = 88,
}
local JUMP_BIAS = 0x8000
-- A longer text is a template or a key, which no request would repeat.
local MAX_CONSTANT_BYTES = 200
-- How far below the start of a table its constants are searched.
local MAX_TABLE_LINES = 200

local function select_opcodes(names)
  local set = {}
  for name in names:gmatch("%S+") do
    set[OP[name]] = true
  end
  return set
end

local MAY_JUMP = select_opcodes "JMP UCLO ISNEXT FORI FORL ITERL"
local NEVER_CONTINUES = select_opcodes "JMP UCLO ISNEXT CALLMT CALLT RETM RET RET0 RET1"
local MAY_BE_IMPLICIT = select_opcodes "JMP UCLO RET0"
local HAS_STRING = select_opcodes "KSTR ISEQS ISNES USETS"
local HAS_NUMBER = select_opcodes "KNUM ISEQN ISNEN USETN"
local SETS_UPVALUE = select_opcodes "USETV USETS USETN USETP"
local GETS_FIELD = select_opcodes "TGETV TGETS"
local SETS_FIELD = select_opcodes "TSETV TSETS TSETB"

-- Returns the opcode, and the operands D and A. The upper byte of D is also the operand B.
local function decode(code, position)
  local instruction = util.funcbc(code, position)
  return bit.band(instruction, 0xff), bit.rshift(instruction, 16), bit.band(bit.rshift(instruction, 8), 0xff)
end

local function get_object(code, operand)
  return util.funck(code, -operand - 1)
end

local function find_target(code, position)
  local _, operand = decode(code, position)
  return position + 1 + operand - JUMP_BIAS
end

-- The compiler leaves instructions behind that never run, such as a jump that another one skips.
local function list_reachable(code)
  local reached = {}
  local pending = { 1 }
  while pending[1] do
    local position = table.remove(pending)
    if not reached[position] and util.funcbc(code, position) then
      reached[position] = true
      local opcode = decode(code, position)
      -- A test performs the following jump by itself.
      if opcode <= OP.ISF then
        table.insert(pending, find_target(code, position + 1))
        table.insert(pending, position + 2)
      elseif not NEVER_CONTINUES[opcode] then
        table.insert(pending, position + 1)
      end
      if MAY_JUMP[opcode] then
        table.insert(pending, find_target(code, position))
      end
    end
  end
  return records.sort_keys(reached)
end

-- The `end` of a block may have instructions, but people do not take it for a line that runs.
local function is_statement(opcode, text)
  if MAY_BE_IMPLICIT[opcode] then
    return text:find("%f[%w]return%f[%W]") or text:find("%f[%w]break%f[%W]") or text:find("%f[%w]goto%f[%W]")
  end
  return not (text:find("^%s*end%s*$") or text:find("^%s*end%s*%-%-"))
end

local function add_constant(facts, value, line)
  local text = tostring(value)
  if #text <= MAX_CONSTANT_BYTES then
    table.insert(facts.constants, { text = text, line = line })
  end
end

-- All constants of a table belong to one instruction, at the table's first line.
local function locate(facts, text, first_line)
  for line = first_line, math.min(first_line + MAX_TABLE_LINES, #facts.texts) do
    if facts.texts[line]:find(text, 1, true) then
      return line
    end
  end
  return first_line
end

local function add_template(facts, template, line)
  local texts = {}
  for key, value in pairs(template) do
    if type(value) == "string" or type(value) == "number" then
      texts[tostring(value)] = true
    end
    -- The keys of `{ admin = true }` and `{ GET = "read" }` are values, and not names of fields.
    if value == true or (type(key) == "string" and not key:find("^[%l_][%w_]*$")) then
      texts[tostring(key)] = true
    end
  end
  for _, text in ipairs(records.sort_keys(texts)) do
    add_constant(facts, text, locate(facts, text, line))
  end
end

local function is_module_name(code, position)
  local opcode, operand = decode(code, position - 1)
  return opcode == OP.GGET and get_object(code, operand) == "require"
end

-- Whether the instruction changes a variable or a table that outlasts the function, or calls its `set`
-- as for a cache. `lasting` has the registers that hold such a table.
local function is_store(code, position, lasting)
  local opcode, operand, register = decode(code, position)
  local is_on_lasting = lasting[bit.rshift(operand, 8)]
  if SETS_UPVALUE[opcode] or SETS_FIELD[opcode] then
    return SETS_UPVALUE[opcode] or is_on_lasting
  elseif opcode > OP.ISF then
    lasting[register] = opcode == OP.UGET or (opcode == OP.MOV and lasting[operand]) or (GETS_FIELD[opcode] and is_on_lasting)
  end
  return opcode == OP.TGETS and is_on_lasting and get_object(code, bit.band(operand, 0xff)) == "set"
end

local function add_function(facts, code)
  local lasting = {}
  for _, position in ipairs(list_reachable(code)) do
    local opcode, operand = decode(code, position)
    local line = util.funcinfo(code, position).currentline
    facts.stores[line] = is_store(code, position, lasting) or facts.stores[line]
    if is_statement(opcode, facts.texts[line] or "") then
      facts.code_lines[line] = true
    end

    if HAS_STRING[opcode] and not is_module_name(code, position) then
      add_constant(facts, get_object(code, operand), line)
    elseif HAS_NUMBER[opcode] then
      add_constant(facts, util.funck(code, operand), line)
    elseif opcode == OP.KSHORT then
      add_constant(facts, bit.arshift(bit.lshift(operand, 16), 16), line)
    elseif opcode == OP.TDUP then
      add_template(facts, get_object(code, operand), line)
    elseif opcode == OP.TGETS then
      facts.fields[line] = facts.fields[line] or {}
      facts.fields[line][get_object(code, bit.band(operand, 0xff))] = true
    elseif opcode == OP.FNEW then
      local inner = get_object(code, operand)
      local start = util.funcinfo(inner, 1)
      facts.code_lines[start.linedefined] = true
      facts.headers[start.currentline] = facts.headers[start.currentline] or start.linedefined
      add_function(facts, inner)
    end
  end
end

-- Returns nil unless `text` is valid source code. Otherwise returns a table with:
-- `code_lines`, a set; `constants`, as in `run.rs`; `fields`, the names that each line looks up;
-- `headers`, the line of each function's header, by the first line that a call runs;
-- `stores`, the set of lines that keep state in the worker.
function bytecode.analyse(text)
  local chunk = load(text, "=source", "t")
  if not chunk then
    return nil
  end
  local facts = { texts = {}, code_lines = {}, constants = {}, fields = {}, headers = {}, stores = {} }
  for line in (text .. "\n"):gmatch("(.-)\n") do
    table.insert(facts.texts, line)
  end
  add_function(facts, chunk)
  return facts
end

-- The set of strings in a loaded Lua function, including the names of fields.
function bytecode.collect_strings(code)
  local strings = {}
  for index = 0, (util.funcinfo(code).gcconsts or 0) - 1 do
    local object = get_object(code, index)
    if type(object) == "string" then
      strings[object] = true
    end
  end
  return strings
end

return bytecode
