package kvdpb

import (
	"bytes"
	"fmt"
	"regexp"
	"slices"
	"unicode"
	"unicode/utf8"

	"github.com/kvd-io/kvd/proto/queue"
)

// apiKeyPrefix matches the prefixes below which the APIs of Consul, etcd and ZooKeeper store their data, such as
// {consul/dc1}s for sessions. The letter at the end stands for the kind of data, and is not the beginning of a longer
// word.
var apiKeyPrefix = regexp.MustCompile(`^\{(consul|etcd|zookeeper)/[^}]*\}[a-z]$`)

// delayKeyPrefix matches the prefixes that the permission queue-delay grants. They end in the middle of a name on purpose,
// because the name of each delayed bucket continues them.
var delayKeyPrefix = regexp.MustCompile(`(?s)^` + queue.Root + `.+/(` + queue.Taken + `|` + queue.Timers + `)` + queue.Delayed + `$`)

// IsDelayPrefix reports whether a prefix is one that the permission queue-delay grants.
func IsDelayPrefix(prefix []byte) bool { return delayKeyPrefix.Match(prefix) }

// CheckPrefix returns an error if the prefix of a new grant or quota probably matches other keys than intended: all keys, only
// keys with a literal *, or also longer words, as the prefix app matches apps/. Such a prefix has to be requested as a raw one.
func CheckPrefix(prefix []byte) error {
	if len(prefix) == 0 {
		return fmt.Errorf("the prefix %s matches all keys: specify a longer one", KeyText(prefix))
	}
	if bytes.HasSuffix(prefix, []byte("*")) {
		return fmt.Errorf("the prefix %s only matches keys with a literal *: omit the *", KeyText(prefix))
	}
	if apiKeyPrefix.Match(prefix) || IsDelayPrefix(prefix) {
		return nil
	}

	suffix := "s/"
	last, _ := utf8.DecodeLastRune(prefix)
	switch {
	case unicode.IsDigit(last):
		suffix = "0/"
	case !unicode.IsLetter(last):
		return nil
	}
	example := append(slices.Clip(prefix), suffix...)
	return fmt.Errorf("the prefix %s also matches %s: end it with a separator such as /", KeyText(prefix), KeyText(example))
}

// CheckPrefix applies the function of that name to a grant on a prefix. A grant on a znode covers exactly its subtree.
func (x *Grant) CheckPrefix() error {
	if !x.Kind.AppliesToKeys() || x.Exact || x.SubtreeGrants() != nil {
		return nil
	}
	return CheckPrefix(x.Prefix)
}
