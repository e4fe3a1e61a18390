package jsonapi

import (
	"regexp"
	"strings"
)

// commandFailure matches the beginning of a command's reason, which the end of its stderr follows.
var commandFailure = regexp.MustCompile(`^.*?exit status \d+: `)

// errorLines capture the line that names the error in the output of common runtimes. The first pattern that matches applies, and of
// its matches the last, because earlier errors may have been handled.
var errorLines = []*regexp.Regexp{
	regexp.MustCompile(`(?m)^  File ".*\n(?:[ \t].*\n)*(\S.*)`),                      // Python
	regexp.MustCompile(`(?m)^[ |]*\| {3}File ".*\n(?:[ |]*\|  .*\n)*[ |]*\| (\S.*)`), // Python, in an exception group
	regexp.MustCompile(`(?m)^((?:panic|fatal error): .*)`),                           // Go
	regexp.MustCompile(`(?m)^thread .* panicked at .*:\n(.+)`),                       // Rust
	regexp.MustCompile(`(?m)^(\S.*)\n[ \t]+(?:at|from) `),                            // Node.js, the JVM, .NET and Ruby
}

// SummarizeReason returns the part of a failure's reason that a list shows. That is one line: of a stack trace, the one that names the
// error, and of a command's other output, the last. A command's exit status is kept.
func SummarizeReason(reason string) string {
	if !strings.Contains(reason, "\n") {
		return reason
	}
	status := commandFailure.FindString(reason)
	output := strings.TrimSpace(reason[len(status):])
	for _, pattern := range errorLines {
		if matches := pattern.FindAllStringSubmatch(reason[len(status):], -1); len(matches) > 0 {
			return status + strings.TrimSpace(matches[len(matches)-1][1])
		}
	}
	if status == "" {
		return strings.Join(strings.Fields(output), " ")
	}
	return status + strings.TrimSpace(output[strings.LastIndexByte(output, '\n')+1:])
}

// summaryField returns the summary of a reason, or "" if that is the whole reason.
func summaryField(reason string) string {
	if summary := SummarizeReason(reason); summary != reason {
		return summary
	}
	return ""
}
