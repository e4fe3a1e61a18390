// Package release defines the kvd version, so that every build reports it without a git tag or linker flags, and
// identifies the commit of a build. It also lists the earlier releases.
package release

import (
	"regexp"
	"runtime/debug"
)

// Version is the semantic version of this source tree. The Makefile reads it from this line, and TestVersionsAgree
// checks the files that repeat it.
const Version = "1.6.0"

// linkedCommit is set at link time to the output of scripts/commit.sh, which works even with -buildvcs=false.
var linkedCommit string

// Commit returns the git commit of this binary, followed by "-dirty" if the checkout had changes. It returns "" if the
// commit is unknown, as in a build from a source archive.
func Commit() string {
	if linkedCommit != "" {
		return linkedCommit
	}
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return ""
	}
	return commitOf(info)
}

// pseudoVersionRE matches the time and the abbreviated commit at the end of a module's pseudo-version.
var pseudoVersionRE = regexp.MustCompile(`[.-]\d{14}-([0-9a-f]{12})$`)

// commitOf returns the commit that the go command has recorded.
func commitOf(info *debug.BuildInfo) string {
	var revision, suffix string
	for _, s := range info.Settings {
		switch {
		case s.Key == "vcs.revision":
			revision = s.Value
		case s.Key == "vcs.modified" && s.Value == "true":
			suffix = "-dirty"
		}
	}
	if revision != "" {
		return revision + suffix
	}

	// "go install PACKAGE@COMMIT" builds without a checkout.
	if match := pseudoVersionRE.FindStringSubmatch(info.Main.Version); match != nil {
		return match[1]
	}
	return ""
}

// CommitLine returns the line that follows the version in text output, or "" if the commit is unknown. The line is a
// single word, so that a script that prints the second word of each line still gets only the version.
func CommitLine() string {
	if commit := Commit(); commit != "" {
		return "commit=" + commit + "\n"
	}
	return ""
}
