-- Shortens Kong's start, which is most of the time of a rehearsal.
local startup = {}

-- Kong prepares half a million entries for each of its two caches. A rehearsal uses a few hundred.
local MAX_CACHE_ENTRIES = 10000

-- Until the first plugin loads, Kong runs most code once, so compiling it costs more than it gains.
function startup.pause_compiler()
  jit.off()
end

function startup.resume_compiler()
  jit.on()
end

-- Call it when Kong's modules are loaded. Shared memory still has the entries that do not fit.
function startup.shrink_caches()
  local mlcache = package.loaded["kong.resty.mlcache"]
  if not mlcache then
    return
  end
  local create = mlcache.new
  mlcache.new = function(name, dictionary, options)
    if options and (name == "kong_db_cache" or name == "kong_core_db_cache") then
      options.lru_size = MAX_CACHE_ENTRIES
    end
    return create(name, dictionary, options)
  end
end

return startup
