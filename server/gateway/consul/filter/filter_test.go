package filter

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

type address struct {
	Address string
	Port    int
}

type check struct{ CheckID, Status string }

type entry struct {
	ID        string
	Port      int
	Native    bool
	Tags      []string
	Meta      map[string]string
	Addresses map[string]address
	Checks    []*check
	Proxy     *address
	Secret    string `json:"-"`
	Kind      string `json:"-" filter:"empty"`
}

var web = entry{
	ID:        "web-1",
	Port:      80,
	Tags:      []string{"v1", "blue"},
	Meta:      map[string]string{"os": "linux", "a.b": "c"},
	Addresses: map[string]address{"lan": {"10.0.0.1", 8080}},
	Checks:    []*check{{"ttl", "passing"}, {"http", "critical"}},
}

// TestFilter has an expression for each feature of the language.
func TestFilter(t *testing.T) {
	for text, want := range map[string]bool{
		`ID == "web-1"`:                           true,
		"ID == `web-1`":                           true,
		`ID != "web-1"`:                           false,
		`ID=="web-1"`:                             true,
		`Port == 80`:                              true,
		`Port == "80"`:                            true,
		`Port != 80`:                              false,
		`Native == false`:                         true,
		`"v1" in Tags`:                            true,
		`v1 in Tags`:                              true,
		`"v2" not in Tags`:                        true,
		`Tags contains "blue"`:                    true,
		`Tags not contains blue`:                  false,
		`Tags is empty`:                           false,
		`Tags is not empty`:                       true,
		`"web" in ID`:                             true,
		`ID matches "^web-[0-9]$"`:                true,
		`ID not matches "^web-[0-9]$"`:            false,
		`Meta.os == linux`:                        true,
		`Meta["os"] == "linux"`:                   true,
		`Meta["a.b"] == "c"`:                      true,
		`os in Meta`:                              true,
		`Meta.arch == "arm"`:                      false,
		`Meta.arch != "arm"`:                      true,
		`Meta.arch matches "."`:                   false,
		`Addresses.lan.Port == 8080`:              true,
		`Addresses["lan"].Address == "10.0.0.1"`:  true,
		`Checks.Status == "critical"`:             true,
		`Checks.Status != "passing"`:              true,
		`not Checks.Status == "passing"`:          false,
		`Proxy.Port == 1`:                         false,
		`Proxy.Port != 1`:                         true,
		`Kind == ""`:                              true,
		`Port == 1 or Port == 80`:                 true,
		`Port == 80 and ID == x`:                  false,
		`Port == 80 or ID == x and ID == y`:       true,
		`(Port == 80 or ID == x) and ID == y`:     false,
		`not (Port == 80)`:                        false,
		`not not Port == 80`:                      true,
		" ( ( Port==80 ) )\n and \t(v1 in Tags) ": true,
	} {
		f, err := Parse[entry](text)
		if err != nil {
			t.Errorf("%s: %v", text, err)
		} else if f.Match(&web) != want {
			t.Errorf("%s: got %t", text, !want)
		}
	}
}

// TestInvalidFilters: an invalid filter is an error. If it were ignored, the response would have wrong services.
func TestInvalidFilters(t *testing.T) {
	for text, want := range map[string]string{
		``:                       "end of the filter",
		`Port`:                   "after",
		`Port ==`:                "end of the filter",
		`Nothing == 1`:           `Selector "Nothing" is not valid`,
		`Secret == 1`:            `Selector "Secret" is not valid`,
		`ID.x == 1`:              `Selector "ID.x" is not valid`,
		`Meta..os == x`:          `unexpected "."`,
		`"ID" == x`:              `Selector "ID" is not valid`,
		`Port == eighty`:         "coerce",
		`Port matches 8`:         `Invalid match operator "Matches" for selector "Port"`,
		`Tags == v1`:             `Invalid match operator "Equal"`,
		`ID is empty`:            `Invalid match operator "Is Empty"`,
		`Checks contains x`:      `Invalid match operator "In"`,
		`ID matches "("`:         "regular expression",
		`(ID == x`:               "Unmatched parentheses",
		`ID == x)`:               `unexpected ")"`,
		`ID == x ID == y`:        `unexpected "ID"`,
		`ID == "x`:               "Unterminated",
		`Meta["os == x`:          "Invalid index",
		`Meta["os"]. == x`:       `unexpected " "`,
		`ID == x; drop`:          `unexpected ";"`,
		strings.Repeat("(", 1e5): "parentheses",
	} {
		if _, err := Parse[entry](text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%.40s: %v, want %q", text, err, want)
		}
	}
}

// TestRandomExpressions compares the result of random expressions with Go's operators.
func TestRandomExpressions(t *testing.T) {
	rnd := seeded.Rand(t)
	for range 2000 {
		text, want := randomExpression(rnd, 4)
		f, err := Parse[entry](text)
		if err != nil {
			t.Fatalf("%s: %v", text, err)
		}
		if f.Match(&web) != want {
			t.Fatalf("%s: got %t", text, !want)
		}
	}
}

// randomExpression returns a random expression, and whether it holds for web.
func randomExpression(rnd *rand.Rand, depth int) (string, bool) {
	if depth == 0 {
		port := 79 + rnd.IntN(3)
		return fmt.Sprintf("Port == %d", port), port == 80
	}
	a, isA := randomExpression(rnd, depth-1)
	b, isB := randomExpression(rnd, depth-1)
	switch rnd.IntN(4) {
	case 0:
		return "(" + a + ") and (" + b + ")", isA && isB
	case 1:
		return "(" + a + ") or (" + b + ")", isA || isB
	case 2:
		return "not (" + a + ")", !isA
	default:
		return a, isA
	}
}

// FuzzParse: any input leads to a filter or an error.
func FuzzParse(f *testing.F) {
	for _, text := range []string{`ID == "a" and not (v1 in Tags)`, `Meta["a"].b is not empty`, "`", `Checks.Status != x`, `- == -`} {
		f.Add(text)
	}
	f.Fuzz(func(_ *testing.T, text string) {
		if p, err := Parse[entry](text); err == nil {
			p.Match(&web)
			p.Match(&entry{})
		}
	})
}
