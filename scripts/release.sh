# Sourced after common.sh by the scripts that compare this tree with the previous release: finds it, or builds it once.
# RELEASE_DIR names a built one: bin/ and the unpacked wheel.

version=0.10.0
commit=33c77dd9
git cat-file -e "$commit" || fail "commit $commit is missing; a shallow clone needs git fetch --unshallow"

# build_with_pip SOURCE RESULT: leaves bin/ and the package in RESULT, as `pip install` builds them by default.
build_with_pip() {
    env -u EVERSHARD_WHEEL_PROFILE -u EVERSHARD_WHEEL_SERVER -u EVERSHARD_WHEEL_CLIENT_ONLY \
        "$VENV/bin/python" -m pip install --quiet --disable-pip-version-check --no-deps --target "$2" "$1"
}

# build_with_make SOURCE RESULT: the same, as the release's `make build` builds them.
build_with_make() {
    VENV=.venv "$1/scripts/build.sh"
    "$VENV/bin/python" -m zipfile -e "$(find "$1/.venv/wheel" -name '*.whl' -print -quit)" "$2"
    cp -r "$1/bin" "$2/"
}

# use_release make|pip: sets `release` to the build of that release. The two kinds differ in Cargo's profile.
use_release() {
    local cached="$EVERSHARD_CACHE/release-$commit"
    [ "$1" = make ] || cached+="-$1"
    release="$(realpath -m "${RELEASE_DIR:-$cached}")"
    if [ -z "${RELEASE_DIR:-}" ] && [ ! -d "$release" ]; then
        say "building $version into $release, once"
        local build="$release.build"
        rm -rf "$build/result"
        mkdir -p "$build/result"
        git archive "$commit" | tar -x -C "$build"
        CARGO_TARGET_DIR="$build/target" "build_with_$1" "$build" "$build/result"
        mv "$build/result" "$release"
        rm -rf "$build"
    fi
    [ -x "$release/bin/evershard" ] && [ -d "$release/evershard" ] || fail "$release lacks bin/evershard or evershard/"
}
