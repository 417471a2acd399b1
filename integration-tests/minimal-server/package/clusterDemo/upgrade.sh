#!/bin/bash
# To be run in this folder, with the new package in it.
set -e
read -r -p "Are all nodes stopped, and is their metadata saved? (y/n) " sure
[ "$sure" = y ]
read -r -p "1: online, 2: offline. Which? " way
read -r -p "Which version? " version
if [ "$way" != 2 ]; then
    echo "This imitation downloads nothing." >&2
    exit 1
fi
package="DolphinDB_Linux64_V$version.zip"
if [ ! -f "$package" ]; then
    echo "$package is not in this folder." >&2
    exit 1
fi
echo "DolphinDB package uploaded successfully!  UpLoadSuccess"
unpacked=$(mktemp -d -p .)
trap 'rm -rf "$unpacked"' EXIT
unzip -q "$package" -d "$unpacked"
echo "DolphinDB package unzipped successfully!  UnzipSuccess"
rm -r "$unpacked"/server/{dolphindb.cfg,dolphindb.lic,clusterDemo}
cp -r "$unpacked"/server/. ..
chmod +x ../dolphindb
echo "DolphinDB upgraded successfully!  UpgradeSuccess"
