-- Finds and reads the Lua files of the tested plugins, even if Kong never loads them.
local ffi = require "ffi"
local bytecode = require "kctl.bytecode"
local records = require "kctl.records"

-- `files` has the results of `bytecode.analyse`, by Lua's name of the chunk: "@" and the path.
-- `line_numbers` is the set of numbers that matter in any of them.
local sources = { files = {}, line_numbers = {} }

local MAX_DIRECTORY_DEPTH = 4

-- glibc and musl agree on the first two fields.
ffi.cdef [[
  typedef struct { size_t count; char **paths; void *rest[16]; } kctl_glob_t;
  int kctl_glob(const char *pattern, int flags, void *on_error, kctl_glob_t *found) asm("glob");
  void kctl_globfree(kctl_glob_t *found) asm("globfree");
]]

local mentioned = {}

-- The spelling under which nginx takes two names of headers as equal.
function sources.normalise(name)
  return (name:lower():gsub("_", "-"))
end

local function find_in_directory(directory)
  local paths = {}
  local escaped = directory:gsub("[%[%]*?\\]", "\\%0")
  for depth = 0, MAX_DIRECTORY_DEPTH do
    local found = ffi.new("kctl_glob_t")
    if ffi.C.kctl_glob(escaped .. ("*/"):rep(depth) .. "*.lua", 0, nil, found) == 0 then
      for index = 0, tonumber(found.count) - 1 do
        local path = ffi.string(found.paths[index])
        paths[path:sub(#directory + 1)] = path
      end
      ffi.C.kctl_globfree(found)
    end
  end
  return paths
end

-- Returns the paths by their names for people.
local function find_files(plugin, modules)
  local handler = package.searchpath("kong.plugins." .. plugin .. ".handler", package.path)
  local directory = handler and handler:match("^(.*/)handler[./]")
  if not directory then
    return {}
  end
  if not next(modules) then
    return find_in_directory(directory)
  end

  local paths = {}
  for module in pairs(modules) do
    local path = package.searchpath(module, package.path)
    if path then
      local start = path:find(directory, 1, true) == 1 and #directory + 1
      local tail = module:gsub("%.", "/"):gsub("%p", "%%%0")
      paths[start and path:sub(start) or path:match("^.*(" .. tail .. ".*)$")] = path
    end
  end
  return paths
end

local function read_file(name, path)
  local handle = io.open(path, "rb")
  if not handle then
    return nil
  end
  local text = handle:read("*a")
  handle:close()
  local file = text and bytecode.analyse(text)
  if not file then
    return nil
  end

  -- The lines of a migration count as changes, but its words say nothing about requests.
  if name:find("^migrations/") then
    file.constants = {}
    file.fields = {}
  end
  file.text = text
  -- By plugin, because two releases may share a library.
  file.names = {}
  for _, by_line in ipairs { file.code_lines, file.headers } do
    for line in pairs(by_line) do
      sources.line_numbers[line] = true
    end
  end
  for _, constant in ipairs(file.constants) do
    mentioned[sources.normalise(constant.text)] = true
  end
  for _, fields in pairs(file.fields) do
    for field in pairs(fields) do
      mentioned[sources.normalise(field)] = true
    end
  end
  return file
end

function sources.read()
  for plugin in pairs(SETUP.measured) do
    for name, path in pairs(find_files(plugin, SETUP.tested[plugin])) do
      local file = not name:find("^spec/") and (sources.files["@" .. path] or read_file(name, path))
      if file then
        file.names[plugin] = name
        sources.files["@" .. path] = file
      end
    end
  end
end

-- Whether tested code has this normalised name, as a constant or as a field.
function sources.is_mentioned(name)
  return mentioned[name]
end

-- Returns `describe(file)` for all files, by plugin and name. Nil leaves a file out.
function sources.map(describe)
  local plugins = {}
  for _, file in pairs(sources.files) do
    local description = describe(file)
    for plugin, name in pairs(description and file.names or {}) do
      plugins[plugin] = plugins[plugin] or {}
      plugins[plugin][name] = description
    end
  end
  return next(plugins) and plugins
end

function sources.describe()
  return sources.map(function(file)
    local code_lines = records.sort_keys(file.code_lines)
    return { text = file.text, code_lines = records.unless_empty(code_lines), constants = records.unless_empty(file.constants) }
  end)
end

return sources
