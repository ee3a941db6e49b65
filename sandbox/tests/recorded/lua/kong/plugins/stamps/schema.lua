-- A transformation without `input`, which gets the whole entity.
return {
  name = "stamps",
  fields = { { config = { type = "record", fields = { { trail = { type = "string" } }, { note = { type = "string" } } } } } },
  transformations = { { on_write = function(entity)
    return { config = { trail = entity.config.trail .. "+" .. type(entity.config.note) } }
  end } },
}
