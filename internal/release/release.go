// Package release defines the kvd version, so that every build reports it without a git tag or linker flags.
package release

// Version is the semantic version of this source tree. The Makefile reads it from this line, and TestVersionsAgree
// checks the files that repeat it.
const Version = "1.2.0"
