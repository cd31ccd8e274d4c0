#!/bin/bash
# Another build of zabfs, with the same options.
ZABFS_BIN=${ZABFS_BASELINE:?name the other zabfs binary} exec "$(dirname "$0")/zabfs.sh" "$@"
