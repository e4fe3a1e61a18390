package arch

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
)

// retiredPhrases maps nonstandard phrases to their replacements. Words that also have a legitimate use, such as "call",
// "copy" and "refuse", appear only as part of an unambiguous phrase.
var retiredPhrases = map[string]string{
	"rights":               "permissions",
	"without a login":      "unauthenticated",
	"needs a login":        "requires authentication",
	"time of a call":       "latency",
	"slowest 1":            "p99",
	"calls a second":       "requests per second",
	"repeat the call":      "retry",
	"copy lost":            "replica unreachable",
	"copy of a shard":      "replica",
	"copies of a shard":    "replicas",
	"copies of each shard": "replicas",
	"does not answer":      "is unreachable",
	"do not answer":        "are unreachable",
	"all is well":          "healthy",
	"damaged":              "corrupt",
	"hand over":            "transfer",
	"hands over":           "transfers",
	"found a cluster":      "bootstrap a cluster",
	"anew":                 "rebuild, or again",
	"over several shards":  "cross-shard",
	"clients of etcd":      "etcd clients",
	"clients of consul":    "Consul clients",
	"clients of zookeeper": "ZooKeeper clients",
	"etcd's clients":       "etcd clients",
	"consul's clients":     "Consul clients",
	"zookeeper's clients":  "ZooKeeper clients",
	"etcd's api":           "the etcd API",
	"consul's api":         "the Consul API",
	"etcd's port":          "the etcd port",
	"consul's port":        "the Consul port",
	"by turns":             "interleaved",
	"no room":              "no space",
	"mend":                 "fix",
	"nobody":               "the name of the actor",
	"somebody":             "the name of the actor",
}

// releasedTexts are string literals that other programs parse.
var releasedTexts = map[string]bool{
	"rights ":              true, // a value in the audit log
	"follower has no room": true, // peers strip this prefix from error frames
}

var (
	// releasedNamePattern matches the JSON names, protobuf names and quoted output values that contain a retired word and cannot change.
	releasedNamePattern = regexp.MustCompile("[`\"'](rights|nobody)[`\"',]|rights\\[\\]|rights(: | = )[{\\d]|, rights[,\\]]|enum Rights|Rights rights")
	// wordPattern keeps identifiers, selectors, flags and paths in one piece, so that they do not match a phrase.
	wordPattern = regexp.MustCompile(`\w+(?:['./-]\w+)*`)
)

// findRetiredPhrases ignores case and line breaks. A text without spaces is a name, not prose.
func findRetiredPhrases(text string) (found []string) {
	if !strings.Contains(text, " ") || releasedTexts[text] {
		return nil
	}
	text = strings.ToLower(releasedNamePattern.ReplaceAllString(text, " "))
	words := " " + strings.Join(wordPattern.FindAllString(text, -1), " ") + " "
	for phrase, replacement := range retiredPhrases {
		if offset := strings.Index(words, " "+phrase+" "); offset >= 0 {
			found = append(found, fmt.Sprintf("replace %q with %s: ...%.80s...", phrase, replacement, words[max(0, offset-30):]))
		}
	}
	return found
}

// TestNoRetiredPhrases: help texts, messages, the dashboard, the alerts and the docs use standard terms.
func TestNoRetiredPhrases(t *testing.T) {
	h := readRepository(t)
	for _, p := range append(h.productTexts(t), h.pages...) {
		for _, problem := range findRetiredPhrases(p.text) {
			t.Errorf("%s: %s", p.path, problem)
		}
	}
}

// TestFindRetiredPhrases: phrases are found in prose, but not in released names or longer words.
func TestFindRetiredPhrases(t *testing.T) {
	for text, want := range map[string]int{
		"Rights are on.":                        1,
		"<h2>Users and rights</h2>":             1,
		"n3 does not\n  answer clients of etcd": 2,
		"We recommend the `rights` field.":      0,
		"role.rights, rights[], RIGHTS_ON":      0,
		"Rights rights = 1;":                    0,
	} {
		if got := findRetiredPhrases(text); len(got) != want {
			t.Errorf("%q: got %q, want %d phrases", text, got, want)
		}
	}
}
