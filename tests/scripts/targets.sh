# shellcheck shell=bash
# Finds the test executables that nextest's arguments can select, by reading the sources. nextest itself learns the
# names of tests only from executables that are built.

# Prints "PACKAGE EXECUTABLE TEST" for each test. The executable of a crate's unit tests is "src".
list_tests() {
    local manifest
    for manifest in */Cargo.toml */*/Cargo.toml; do
        (
            cd "${manifest%/*}" || exit
            package=$(sed -n '/^name = /{s/.*"\(.*\)"/\1/p;q}' Cargo.toml)
            { grep -rlsE --include='*.rs' '#\[(tokio::)?test' src tests || true; } |
                xargs -r awk -v package="$package" -f "$OLDPWD/tests/scripts/list-tests.awk"
        )
    done
}

# Prints the lines of `list_tests` that one filter of nextest selects: all of them, unless the filter is a simple one.
match_filter() { # match_filter FILTER
    local simple='^(test|binary|package)\(([[:alnum:]_:-]+)\)$' kind=any value=
    if [[ $1 =~ $simple ]]; then
        kind=${BASH_REMATCH[1]}
        value=${BASH_REMATCH[2]}
    fi
    list_tests | awk -v kind="$kind" -v value="$value" '
        kind == "any" || kind == "package" && $1 == value || kind == "binary" && $2 == value ||
        kind == "test" && index($3, value)'
}

# Turns lines of `list_tests` into cargo's options for their executables, one a line.
to_cargo_options() {
    awk '{
        print "--package=" $1
        if ($2 != "src") print "--test=" $2
        else if ($1 == "kctl-bench") print "--bin=bench"
        else print "--lib"
    }' | sort -u
}

# Splits nextest's arguments into `targets`, cargo's options that say what to build, and `arguments`, all others.
choose_targets() { # choose_targets ARGUMENT...
    local filter filters=()
    targets=()
    arguments=()
    while [ $# -gt 0 ]; do
        case $1 in
            -p | --package) targets+=("--package=${2:?$1 needs a crate}"); shift ;;
            --test | --bin) targets+=("$1=${2:?$1 needs a name}"); shift ;;
            --package=* | --test=* | --bin=* | --lib | --workspace) targets+=("$1") ;;
            -E | --filterset) filters+=("${2:?$1 needs a filter}"); arguments+=("$1" "$2"); shift ;;
            -P | --profile | -j | --test-threads | --run-ignored | --stress-count)
                arguments+=("$1" "${2:?$1 needs a value}"); shift ;;
            --no-capture | --*=*) arguments+=("$1") ;;
            # The next word may be this option's value, and not the name of a test.
            -*) arguments+=("$@"); filters+=("all()"); break ;;
            *) filters+=("test($1)"); arguments+=("$1") ;;
        esac
        shift
    done
    [ ${#targets[@]} = 0 ] || return 0

    if [ ${#filters[@]} = 0 ]; then
        targets=(--workspace --tests)
        return
    fi
    mapfile -t targets < <(for filter in "${filters[@]}"; do match_filter "$filter"; done | to_cargo_options)
    if [ ${#targets[@]} = 0 ]; then
        echo "no test matches ${filters[*]}; to list them all: cargo nextest list" >&2
        exit 4
    fi
}

# Whether `targets` has end-to-end tests. They start executables of other crates, which cargo does not build for them.
has_end_to_end_tests() {
    case " ${targets[*]} " in
        *" --test=e2e "* | *" --test=inside "*) true ;;
        *" --test="* | *" --bin="* | *" --lib "*) false ;;
        *" --workspace "* | *" --package=kctl-tests "* | *" --package=kctl-inside-tests "*) true ;;
        *) false ;;
    esac
}
