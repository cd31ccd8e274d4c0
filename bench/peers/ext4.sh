#!/bin/bash
# A plain directory of the local disk, the bound of everything.
set -eu
# shellcheck source-path=SCRIPTDIR source=common.sh
. "$(dirname "$0")/common.sh"
[ "${2:-}" != down ] || down
