package bench

import (
	"fmt"
	"math/rand/v2"
	"strings"
)

// valueCount is the number of distinct values. More would only compete with the system under test for CPU cache.
const valueCount = 64

// keySet concatenates all keys into one string, to avoid an allocation and a pointer per key.
type keySet struct {
	joinedKeys string
	keySize    int
	keyCount   int
}

func newKeySet(prefix string, size, n int) *keySet {
	var b strings.Builder
	b.Grow(size * n)
	width := size - len(prefix)
	for i := range n {
		fmt.Fprintf(&b, "%s%0*d", prefix, width, i)
	}
	return &keySet{joinedKeys: b.String(), keySize: size, keyCount: n}
}

// isKey reports whether key has the form of a benchmark key: prefix followed by digits.
func isKey(key, prefix string) bool {
	number, ok := strings.CutPrefix(key, prefix)
	return ok && number != "" && strings.Trim(number, "0123456789") == ""
}

func (k *keySet) key(i int) string {
	return k.joinedKeys[i*k.keySize : (i+1)*k.keySize]
}

// newValues returns valueCount random, incompressible values.
func newValues(size int, seed uint64) [][]byte {
	rng := rand.New(rand.NewPCG(seed, 0x76616c7565)) //nolint:gosec // load, not secrets
	values := make([][]byte, valueCount)
	for i := range values {
		values[i] = make([]byte, size)
		for j := range values[i] {
			values[i][j] = byte(rng.Uint32())
		}
	}
	return values
}
