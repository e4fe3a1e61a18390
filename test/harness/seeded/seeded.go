// Package seeded provides random numbers for tests. A test logs its seed, and SEED= in the environment repeats the
// run.
//
// This package is not a stable API; see docs/internals/formats.md.
package seeded

import (
	"hash/fnv"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
)

// Seed returns and logs the seed of a test. It is SEED from the environment, or else a new one.
func Seed(t testing.TB) uint64 {
	t.Helper()
	seed := NewSeed(t)
	if env := os.Getenv("SEED"); env != "" {
		var err error
		seed, err = strconv.ParseUint(env, 10, 64)
		if err != nil {
			t.Fatalf("SEED: %v", err)
		}
	}
	t.Logf("SEED=%d", seed)
	return seed
}

// NewSeed returns a new seed. If SEEDS is set in the environment, the seed depends only on SEEDS and the name of the
// test. CI does so: it runs each commit with the seeds that the commit before has passed.
func NewSeed(t testing.TB) uint64 {
	seeds := os.Getenv("SEEDS")
	if seeds == "" {
		return rand.Uint64()
	}
	h := fnv.New64a()
	_, _ = h.Write([]byte(seeds + " " + t.Name())) // never fails
	return h.Sum64()
}

// Rand returns a random number generator with the seed of the test.
func Rand(t testing.TB) *rand.Rand {
	t.Helper()
	return rand.New(rand.NewPCG(Seed(t), 0))
}

// RandFromBytes returns a random number generator that a fuzzer can control. Each number is made of the next byte of
// data, so changing one byte changes one decision, and no earlier ones. After the last byte, a generator with a fixed
// seed continues.
func RandFromBytes(data []byte) *rand.Rand {
	return rand.New(&byteSource{data: data, rest: rand.NewPCG(uint64(len(data)), 0)})
}

type byteSource struct {
	data []byte
	rest *rand.PCG
}

// Uint64 implements rand.Source. To choose a number below a bound, rand.Rand uses all 64 bits or only one half of them.
// Their highest bits decide, or their lowest bits if the bound is a power of two. So the byte is at both ends of each
// half. The bit in the middle of a half keeps the half from being zero, because rand.Rand may reject a zero and draw
// again.
func (s *byteSource) Uint64() uint64 {
	if len(s.data) == 0 {
		return s.rest.Uint64()
	}
	half := uint64(s.data[0])<<24 | 1<<16 | uint64(s.data[0])
	s.data = s.data[1:]
	return half<<32 | half
}
