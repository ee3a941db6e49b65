# Prints "PACKAGE EXECUTABLE TEST" for the tests in Rust files that rustfmt has formatted. Paths are relative to the crate.

# src/a/b.rs is the module a::b of the executable "src", and tests/x/a/b.rs is that of the executable x.
FNR == 1 {
    path = FILENAME
    sub(/^tests\//, "", path)
    sub(/(\/lib|\/main)?\.rs$/, "", path)
    count = split(path, parts, "/")
    executable = parts[1]
    # This crate is nothing but its test.
    if (package == "kctl-simulation") executable = "simulation"
    file_module = ""
    for (i = 2; i <= count; i++) file_module = file_module parts[i] "::"
    module = file_module
    awaits_name = 0
    has_test_macro = 0
}

/^(pub[^ ]* )?mod [a-z0-9_]+ \{/ { module = file_module $(NF - 1) "::" }

/#\[(tokio::)?test/ { awaits_name = 1 }

awaits_name && match($0, /fn [$a-z0-9_]+/) {
    awaits_name = 0
    name = substr($0, RSTART + 3, RLENGTH - 3)
    if (name ~ /^\$/) has_test_macro = 1
    else print package, executable, module name
}

# After a macro that defines tests, any word may be the name of one.
has_test_macro {
    count = split($0, words, /[^a-z0-9_]+/)
    for (i = 1; i <= count; i++) print package, executable, module words[i]
}
