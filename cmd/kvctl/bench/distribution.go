package bench

import (
	"math"
	"math/rand/v2"
)

// zipfExponent matches YCSB's zipfian workloads.
const zipfExponent = 0.99

// permutation shuffles 0..n-1 so that adjacent inputs end up far apart. It multiplies modulo n by a factor coprime to n.
type permutation struct {
	n      uint64
	factor uint64
}

func newPermutation(n int) permutation {
	// The golden ratio spreads consecutive inputs evenly, as in Fibonacci hashing.
	const inverseGoldenRatio = 0.6180339887
	s := permutation{n: uint64(n), factor: uint64(float64(n)*inverseGoldenRatio) | 1}
	for gcd(s.factor, s.n) != 1 {
		s.factor += 2
	}
	return s
}

func (s permutation) at(i uint64) int { return int(i % s.n * s.factor % s.n) }

func gcd(a, b uint64) uint64 {
	for b != 0 {
		a, b = b, a%b
	}
	return a
}

// zipfRanks draws ranks 0..n-1 with probability proportional to
// 1/(rank+1)^zipfExponent, after Gray et al., "Quickly Generating
// Billion-Record Synthetic Databases" (SIGMOD 1994). It is immutable.
type zipfRanks struct {
	n      float64
	zeta   float64 // total weight of all ranks
	second float64 // total weight of the first two ranks

	alpha, eta float64 // as defined in the paper
}

func newZipfRanks(n int) *zipfRanks {
	var zeta float64
	for i := 1; i <= n; i++ {
		zeta += math.Pow(float64(i), -zipfExponent)
	}

	second := 1 + math.Pow(2, -zipfExponent)
	z := &zipfRanks{
		n:      float64(n),
		zeta:   zeta,
		second: second,
		alpha:  1 / (1 - zipfExponent),
	}
	z.eta = (1 - math.Pow(2/z.n, 1-zipfExponent)) / (1 - second/zeta)
	return z
}

// rank returns the rank for a random number u, which is uniformly distributed in [0, 1).
func (z *zipfRanks) rank(u float64) uint64 {
	switch scaled := u * z.zeta; {
	case scaled < 1:
		return 0
	case scaled < z.second:
		return 1
	}
	r := z.n * math.Pow(z.eta*u-z.eta+1, z.alpha)
	return uint64(min(max(r, 0), z.n-1))
}

// keyChooser picks the key of each operation.
type keyChooser struct {
	kind    string
	n       int
	scatter permutation
	zipf    *zipfRanks
}

func newChooser(kind string, n int) *keyChooser {
	c := &keyChooser{kind: kind, n: n, scatter: newPermutation(n)}
	if kind == Zipf {
		c.zipf = newZipfRanks(n)
	}
	return c
}

// choose returns the key index for an operation. number is the operation's sequence number across all clients.
func (c *keyChooser) choose(number int64, rng *rand.Rand) int {
	switch c.kind {
	case EachKeyOnce:
		return c.scatter.at(uint64(number))
	case Zipf:
		// Scatter the ranks, so that the hottest keys are not adjacent.
		return c.scatter.at(c.zipf.rank(rng.Float64()))
	default:
		return rng.IntN(c.n)
	}
}
