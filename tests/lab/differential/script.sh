#!/bin/sh
echo "script got $1 in $LANG"
