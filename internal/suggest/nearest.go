package suggest

import "strings"

// Nearest returns the name that was most likely meant by typed. It prefers a case-insensitive match, then a name that is
// one edit away, then a name with typed as its prefix. It returns "" if there is no match or the match is ambiguous.
func Nearest(typed string, names []string) string {
	var near, longer []string
	for _, name := range names {
		switch {
		case strings.EqualFold(typed, name):
			return name
		case oneLetterApart(typed, name):
			near = append(near, name)
		case strings.HasPrefix(name, typed):
			longer = append(longer, name)
		}
	}

	if len(near) == 0 {
		near = longer
	}
	if len(near) != 1 {
		return ""
	}
	return near[0]
}

// oneLetterApart reports whether a and b differ by at most one insertion, deletion, substitution or transposition.
func oneLetterApart(a, b string) bool {
	if len(a) > len(b) {
		a, b = b, a
	}

	// Strip the common prefix.
	same := 0
	for same < len(a) && a[same] == b[same] {
		same++
	}
	a, b = a[same:], b[same:]

	switch {
	case len(b) == 0:
		return true
	case len(a) < len(b):
		return a == b[1:]
	case a[1:] == b[1:]:
		return true
	default:
		transposed := len(a) > 1 && a[0] == b[1] && a[1] == b[0]
		return transposed && a[2:] == b[2:]
	}
}
