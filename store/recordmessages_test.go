package store

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"testing"

	"github.com/kvd-io/kvd/test/harness/seeded"
)

type textMessage string

func (m textMessage) MarshalVT() ([]byte, error) { return []byte(m), nil }

// Records set by PutMessage have the same contents, hash and checkpoints as those set by Put.
func TestPutMessageEqualsPut(t *testing.T) {
	rng := rand.New(rand.NewPCG(seeded.Seed(t), 1))
	var lazy, eager Records
	lazy.reset()
	eager.reset()
	contents := func(r *Records) (text string) {
		r.Each(func(key string, value []byte) error {
			text += fmt.Sprintf("%s=%s ", key, value)
			return nil
		})
		return fmt.Sprint(text, r.Hash())
	}
	changes := func(r *Records) map[string]string {
		changed := make(map[string]string)
		for _, c := range r.takeChanges() {
			changed[c.key] = string(c.value)
		}
		return changed
	}

	for step := range 2000 {
		key, value := fmt.Sprint(rng.IntN(3)), fmt.Sprint(step)
		switch rng.IntN(4) {
		case 0:
			lazy.PutMessage(key, textMessage(value))
			eager.Put(key, []byte(value))
		case 1:
			lazy.Put(key, []byte(value))
			eager.Put(key, []byte(value))
		case 2:
			lazy.Delete(key)
			eager.Delete(key)
		case 3:
			if got, want := changes(&lazy), changes(&eager); !maps.Equal(got, want) {
				t.Fatalf("step %d: the checkpoint has %v, want %v", step, got, want)
			}
		}

		if got, want := contents(&lazy), contents(&eager); got != want {
			t.Fatalf("step %d: got %s, want %s", step, got, want)
		}
	}
}
