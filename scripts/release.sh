# Sourced after common.sh by the scripts that compare this tree with a release: finds the release, or builds it once.
# RELEASE is its version, by default the latest. RELEASE_DIR names a built one: bin/ and the unpacked wheel.
# BUILT_RELEASES names a directory of several, such as release-0.7.0 and release-0.8.0.

LATEST=0.8.0
BEFORE_LATEST=0.7.0

# select_release VERSION: sets `version`, `commit` and `wheels`.
select_release() {
    version="$1"
    # Each release's build script leaves the wheel in another directory.
    case "$version" in
        0.1.0) commit=0b40d03 wheels=target/wheels ;;
        0.1.1) commit=5ff6ed7 wheels=.venv/wheel ;;
        0.2.0) commit=e8bce10e wheels=.venv/wheel ;;
        0.3.0) commit=90966e8d wheels=.venv/wheel ;;
        0.4.0) commit=f3924f70 wheels=.venv/wheel ;;
        0.5.0) commit=e80faad4 wheels=.venv/wheel ;;
        0.6.0) commit=333ac9e6 wheels=.venv/wheel ;;
        0.7.0) commit=9d7e0af1 wheels=.venv/wheel ;;
        0.8.0) commit=cc270338 wheels=.venv/wheel ;;
        *) fail "RELEASE is 0.1.0, 0.1.1, 0.2.0, 0.3.0, 0.4.0, 0.5.0, 0.6.0, 0.7.0 or 0.8.0, not '$version'" ;;
    esac
    git cat-file -e "$commit" || fail "commit $commit is missing; a shallow clone needs git fetch --unshallow"
}
select_release "${RELEASE:-$LATEST}"

# build_with_pip SOURCE RESULT: leaves bin/ and the package in RESULT, as `pip install` builds them by default.
build_with_pip() {
    grep -qF '[profile.pip]' "$1/Cargo.toml" || fail "releases before 0.4.0 lack the profile of pip install"
    env -u EVERSHARD_WHEEL_PROFILE -u EVERSHARD_WHEEL_SERVER -u EVERSHARD_WHEEL_CLIENT_ONLY \
        "$VENV/bin/python" -m pip install --quiet --disable-pip-version-check --no-deps --target "$2" "$1"
}

# build_with_make SOURCE RESULT: the same, as the release's `make build` builds them.
build_with_make() {
    VENV=.venv "$1/scripts/build.sh"
    "$VENV/bin/python" -m zipfile -e "$(find "$1/$wheels" -name '*.whl' -print -quit)" "$2"
    cp -r "$1/bin" "$2/"
}

# use_release make|pip: sets `release` to the build of the selected release. The two kinds differ in Cargo's profile.
use_release() {
    local cached="$EVERSHARD_CACHE/release-$commit"
    [ "$1" = make ] || cached+="-$1"
    local built="${BUILT_RELEASES:+$BUILT_RELEASES/release-$version}"
    [ "$version" != "${RELEASE:-$LATEST}" ] || built="${RELEASE_DIR:-$built}"
    release="$(realpath -m "${built:-$cached}")"
    if [ -z "$built" ] && [ ! -d "$release" ]; then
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
