// Package slowdisk starts any program with an fdatasync that can be delayed. It needs Linux, but no privileges. Start
// first runs the current executable again, whose init function prepares the process and then executes the program.
//
// This package is not a stable API; see docs/internals/formats.md.
package slowdisk
