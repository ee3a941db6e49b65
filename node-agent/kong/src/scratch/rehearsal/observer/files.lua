-- Notes when a plugin may meet the seal's limit on files. The refusal often shows only later, and in
-- other words than "Permission denied".
local ffi = require "ffi"
local outputs = require "kctl.outputs"
local records = require "kctl.records"
local spy = require "kctl.spy"

local files = {}

local EACCES = 13
local F_OK = 0

ffi.cdef 'int kctl_access(const char *path, int mode) asm("access");'

local open = io.open
local temporary_files = 0
local substitutes = {}

function files.is_inside(path)
  return path:find(SETUP.directory .. "/", 1, true) == 1 or path:find(ngx.config.prefix(), 1, true) == 1
end

local function note_need()
  records.add_need("files")
end

local function note_paths(...)
  for _, path in ipairs { ... } do
    if type(path) == "string" and not files.is_inside(path) then
      note_need()
    end
  end
end

local function create_temporary_file()
  temporary_files = temporary_files + 1
  local path = SETUP.temporary .. "/lua_" .. ngx.worker.pid() .. "_" .. temporary_files
  assert(open(path, "w")):close()
  return path
end

-- The node's Kong has another prefix and working directory. Returns nil if the path is the same there.
local function locate_on_node(path)
  if path:sub(1, 1) ~= "/" then
    return SETUP.node_directory .. "/" .. path
  end
  local prefix = ngx.config.prefix()
  if path:find(prefix, 1, true) == 1 then
    return SETUP.node_prefix .. "/" .. path:sub(#prefix + 1)
  end
end

-- Libraries try many paths that the node lacks too, which must not excuse a plugin's errors.
local function may_exist_on_node(path)
  local node_path = path ~= "" and locate_on_node(path)
  return node_path and (ffi.C.kctl_access(node_path, F_OK) == 0 or ffi.errno() == EACCES)
end

-- Gives a plugin a temporary file in place of each file that it may not write.
local function open_or_substitute(...)
  local path, mode = ...
  if type(path) ~= "string" or type(mode or "r") ~= "string" then
    return open(...)
  end
  if substitutes[path] then
    note_need()
    return open(substitutes[path], mode)
  end
  local file, message, code = open(path, mode)
  if file then
    return file
  end

  local is_writing = mode and mode:find("[wa+]")
  if is_writing or may_exist_on_node(path) then
    note_need()
  end
  if is_writing and code == EACCES then
    substitutes[path] = create_temporary_file()
    return open(substitutes[path], mode)
  end
  return nil, message, code
end

local function require_if_present(name)
  local is_present, module = pcall(require, name)
  return is_present and module or nil
end

-- The C library writes to the node's syslog, which only a recent kernel can refuse.
local function redirect_syslog()
  local syslog = require_if_present("lsyslog")
  if type(syslog) == "table" then
    syslog.open = function() end
    syslog.log = function(priority, text)
      outputs.add("log", outputs.join_arguments(" ", "syslog", priority, text))
    end
  end
end

function files.observe()
  redirect_syslog()
  os.tmpname = create_temporary_file
  io.open = open_or_substitute
  spy.before(os, "rename remove", note_paths)
  spy.before(io, "output", note_paths)
  spy.before(io, "tmpfile", note_need)
  spy.before(require_if_present("lfs"), "mkdir rmdir link touch lock_dir", note_paths)
  -- The observer cannot see what another program is denied.
  spy.before(io, "popen", note_need)
  spy.before(os, "execute", note_need)
  spy.before(require_if_present("ngx.pipe"), "spawn", note_need)
end

return files
