#!/bin/sh
# Gives this mount namespace an empty /tmp, in which only these directories remain: own_tmp.sh FOLDER...
set -eu
kept=/run/kept
mkdir -p "$kept"
mount -t tmpfs tmpfs "$kept"
for folder in "$@"; do
  mkdir -p "$kept$folder"
  mount --bind "$folder" "$kept$folder"
done
mount -t tmpfs tmpfs /tmp
for folder in "$@"; do
  case $folder in /tmp/*) mkdir -p "$folder" && mount --bind "$kept$folder" "$folder" ;; esac
done
