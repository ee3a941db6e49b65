return { PRIORITY = 500, VERSION = "1.0.0" }
