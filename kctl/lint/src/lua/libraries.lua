-- Replaces the parts of LuaJIT's libraries that reach the machine. The files of the release can be read; anything else
-- that the code wants from its node is recorded.
--
-- boot.lua runs this file before the linter loads a plugin, and passes its state as `M`. `imitate` marks functions
-- whose results are made up, and `standin` makes a table that accepts every use (doubt.lua).
local host, doubt, M = ...
local pcall, type, standin, imitate = pcall, type, doubt.standin, doubt.imitate

-- Where the files of the release seem to be.
local ROOT = "/usr/local/share/lua/5.1/"
local NO_FILE = "No such file or directory"

-- Records that the code wants something from the node. Returns a stand-in with `simulates_node`, else nil.
local function request_from_node(what, name)
  local wanted = what .. " " .. tostring(name)
  doubt.guess(wanted)
  M.node_needs[#M.node_needs + 1] = wanted
  return M.simulates_node and standin(wanted) or nil
end

-- Files ---------------------------------------------------------------------------------------------------------------

-- The contents of the release's file at a path, and its name in Lua's messages.
local function read_release_file(path)
  -- Resolve `/./`, `//` and `/../`.
  path = tostring(path):gsub("/%.%f[/]", ""):gsub("//+", "/")
  for _ in path:gmatch("/%.%./") do
    path = path:gsub("/[^/]+/%.%./", "/", 1)
  end
  if path:sub(1, #ROOT) == ROOT then
    return host.file(path:sub(#ROOT + 1))
  end
end

-- A file handle that reads from `text`.
local function new_file_handle(text)
  local position, file = 1, {}
  -- The formats are Lua's: "a" for the rest, "l" for a line, "n" for a number, or a count of bytes.
  function file.read(_, format)
    format = tostring(format or "l"):gsub("^%*", "")
    if position > #text then
      return format:find("^a") and "" or nil
    end
    local is_line = not (format:find("^a") or tonumber(format))
    local last = is_line and text:find("\n", position, true) or tonumber(format) and position + format - 1 or #text
    local part = text:sub(position, last)
    position = last + 1
    if format:find("^n") then
      return tonumber(part)
    end
    return format:find("^l") and (part:gsub("\n$", "")) or part
  end
  function file.lines(_, format)
    return function()
      return file:read(format)
    end
  end
  function file.close()
    return true
  end
  return imitate(file, "a file")
end

-- What `io.open` returns for a missing file; 2 is ENOENT.
local function missing(path)
  return nil, tostring(path) .. ": " .. NO_FILE, 2
end
local function open(path)
  local text = read_release_file(path)
  local file = text and new_file_handle(text) or request_from_node("the file", path)
  if file then
    return file
  end
  return missing(path)
end

_G.io = imitate({
  open = open,
  lines = function(path)
    return (open(path) or error(select(2, missing(path)), 2)):lines()
  end,
  popen = function(command)
    return request_from_node("the command", command), NO_FILE, 2
  end,
  read = function() end,
  write = function()
    return true
  end,
  close = function()
    return true
  end,
  stdout = standin("io.stdout"),
  stderr = standin("io.stderr"),
  stdin = standin("io.stdin"),
}, "io")

_G.os = imitate({
  time = os.time,
  date = os.date,
  clock = os.clock,
  difftime = os.difftime,
  getenv = function(name)
    return request_from_node("the environment variable", name)
  end,
  execute = function()
    M.executed = "os.execute"
    return nil, "exit", 1
  end,
  remove = missing,
  rename = missing,
  setlocale = function()
    return "C"
  end,
  tmpname = function()
    return "/tmp/lua_000000"
  end,
}, "os")
function os.exit()
  M.exited = true
  error("os.exit was called", 2)
end

package.path, package.cpath = ROOT .. "?.lua;" .. ROOT .. "?/init.lua;;", "/usr/local/lib/lua/5.1/?.so;;"
package.preload, package.loaders, package.loadlib = {}, {}, nil
for index = 1, 4 do
  package.loaders[index] = standin("package.loaders")
end
package.searchers = package.loaders
function package.searchpath(name, templates)
  for template in templates:gmatch("[^;]+") do
    local path = template:gsub("%?", (name:gsub("%.", "/")))
    if read_release_file(path) then
      return path
    end
  end
  return nil, "no file"
end
imitate(package, "package")

-- Code ----------------------------------------------------------------------------------------------------------------

local load_text = loadstring
-- Like Lua's `load`, but rejects bytecode, which begins with the byte 27.
local function load(chunk, name, _, env)
  if type(chunk) == "function" then
    local parts = {}
    for _ = 1, 10000 do
      local part = chunk()
      if part == nil or part == "" then
        break
      end
      parts[#parts + 1] = part
    end
    chunk, name = table.concat(parts), name or "=(load)"
  end
  chunk = tostring(chunk)
  if chunk:sub(1, 1) == "\27" then
    doubt.guess("bytecode")
    return nil, "attempt to load chunk with wrong mode"
  end
  local compiled, err = load_text(chunk, name)
  if compiled and env then
    setfenv(compiled, env)
  end
  return compiled, err
end
_G.load, _G.loadstring = load, load

local function loadfile(path, mode, env)
  local text, name = read_release_file(path)
  if text then
    return load(text, name, mode, env)
  end
  local chunk = request_from_node("the file", path)
  if chunk then
    return function()
      return chunk
    end
  end
  return nil, "cannot open " .. tostring(path)
end
_G.loadfile = loadfile
function _G.dofile(path)
  local chunk, err = loadfile(path)
  return (chunk or error(err, 2))()
end

-- Describes a function, or the one at a level of the stack, whose place only the message of an error shows.
local function getinfo(which)
  local chunk, line
  if type(which) == "function" then
    chunk = M.util.funcinfo(which).source
  else
    -- The real `debug` library is not loaded. `error` prefixes "FILE:LINE: " of a level; 2 skips pcall and getinfo.
    chunk, line = select(2, pcall(error, "", (tonumber(which) or 1) + 2)):match("^(.*):(%d+): $")
    if not chunk then
      return nil
    end
    chunk = "@" .. chunk
  end
  local path = M.compiled[chunk] and ROOT .. M.compiled[chunk] or "?"
  return { source = "@" .. path, short_src = path, currentline = tonumber(line) or -1, what = "Lua" }
end

_G.debug = imitate({
  getinfo = getinfo,
  traceback = function(text)
    return text or ""
  end,
  getregistry = function()
    return {}
  end,
  getlocal = function() end,
  getupvalue = function() end,
  setupvalue = function() end,
  upvalueid = function() end,
  gethook = function() end,
  sethook = function() end,
  getmetatable = getmetatable,
  getfenv = getfenv,
  setfenv = setfenv,
  setmetatable = function(value, mt)
    if type(value) == "table" then
      setmetatable(value, mt)
    end
    return value
  end,
}, "debug")

_G.jit = standin("jit", { version = jit.version, version_num = jit.version_num, os = "Linux", arch = jit.arch })
string.dump = standin("string.dump")
local collect = collectgarbage
_G.collectgarbage = imitate(function(what)
  return what == "count" and collect("count") or 0
end, "collectgarbage")
