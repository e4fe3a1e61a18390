package release

import "strings"

// Release is a released version of kvd.
type Release struct {
	Version string
	Commit  string
	Level   uint32 // the highest feature level that it supports
}

// All has the releases, oldest first. The data of each must open; see docs/internals/formats.md. The Makefile reads the commits from
// these lines.
var All = []Release{
	{"0.1.0", "d05ff7d", 0},
	{"0.2.0", "f81c267", 1},
	{"0.3.0", "4721efad", 2},
	{"0.4.0", "3658230a", 3},
	{"1.0.0", "db11bf89", 4},
	{"1.1.0", "d3d35f90", 5},
	{"1.2.0", "7ec8baed", 6},
	{"1.3.0", "21432770", 7},
	{"1.4.0", "c9a36acc", 8},
	{"1.5.0", "dce86e32", 9},
}

// Previous is the only release whose nodes and clients work with those of this source tree. Its level is level.Oldest.
var Previous = All[len(All)-1]

// String returns the version without its patch number, as messages name a release.
func (r Release) String() string { return r.Version[:strings.LastIndexByte(r.Version, '.')] }
