#!/usr/bin/env bash
# scripts/release repeats only what has not passed, and never calls an old result current. Stand-ins do its steps, in a repository
# of their own. Run it as root in an empty directory.
set -Eeuo pipefail
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2; cat ../table ../calls >&2' ERR
scripts=$(dirname "${BASH_SOURCE[0]}")/../../scripts
unset CARGO_TARGET_DIR

mkdir -p repository/{scripts,contrib,tests/scenarios,source/bin}
cd repository
cp "$scripts"/{release,lib.sh} scripts
echo 'build_portable() { echo source/bin/zabfs; }' >> scripts/lib.sh
echo /target > .gitignore
echo unit > contrib/unit
printf '#!/bin/sh\necho zabfs 1\n' > source/bin/zabfs
# A stand-in fails if ../fails has a part of its command, and interrupts the release if ../interrupts has.
cat > scripts/test << 'END'
#!/bin/bash
call="${0##*/} $*"
echo "$call" >> ../calls
if [[ $call = package* ]]; then
    mkdir -p "${!#}"
    touch "${!#}"/zabfs.{deb,rpm}
    # As in a real build, the binary names a commit.
    cp -r source target/
    echo "# ${ZABFS_COMMIT:-$(git rev-parse HEAD)}" >> target/source/bin/zabfs
    tar -czf "${!#}/zabfs.tar.gz" -C target source
fi
if grep -qf ../interrupts <<< "$call"; then kill -TERM 0; fi
! grep -qf ../fails <<< "$call"
END
chmod +x scripts/test source/bin/zabfs
for name in scripts/{package,image,install-tools,compat} tests/scenarios/emulated.sh; do cp scripts/test "$name"; done
git init --quiet
commit() { git add --all; git -c user.name=test -c user.email=test@zabfs.invalid commit --quiet --message change; }
commit

# release STATUS RESULTS [ARGUMENT...]: RESULTS has the first letter of each step's result.
release() {
    local status=0
    : > ../calls
    setsid --wait scripts/release "${@:3}" > ../table 2> /dev/null || status=$?
    [ "$status $(awk 'NR > 2 { printf "%s", $4 == "pending" ? "-" : substr($4, 1, 1) }' ../table)" = "$1 $2" ]
}
passed_tests_file() { awk '/ unit$/ { print $4 }' ../calls; }
ran() { [ "$(awk '/^(test|compat)/ { n++ } END { print n + 0 }' ../calls)" = "$1" ]; }

echo 'passed process kernels::' > ../interrupts
echo 'passed process install::' > ../fails
release 130 ppfpi----
: > ../interrupts
release 1 ppfpppppp
ran 5
[ "$(grep -c '^package' ../calls)" = 1 ]
earlier=$(passed_tests_file)

# A commit may add tests, so every step runs again. The binaries are the same, so the passed tests still count.
: > ../fails
echo repaired > tests/repaired
release 1 ''
commit
release 1 ooooooooo --table
release 0 pppoooooo systemd
ran 1
release 0 ppppppppp
ran 5
[ "$(passed_tests_file)" = "$earlier" ]
release 0 ppppppppp
ran 0

for file in source/bin/zabfs contrib/unit scripts/package; do
    echo '# changed' >> $file
    commit
    release 0 ppppppppp
    [ "$(passed_tests_file)" != "$earlier" ]
    earlier=$(passed_tests_file)
done

echo package > ../fails
echo again >> tests/repaired
commit
release 1 fooooooof
ran 0
