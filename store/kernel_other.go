//go:build unix && !linux

package store

import "os"

// These optimizations are only implemented on Linux; see kernel_linux.go.

const directIOFlag = 0

func waitForDisk(*os.File) error { return nil }

func dropMappedPages([]byte) {}

func readAhead(*os.File, int64, int64) {}
