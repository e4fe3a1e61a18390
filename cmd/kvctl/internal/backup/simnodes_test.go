package backup

import (
	"github.com/kvd-io/kvd/server/embed"
	"github.com/kvd-io/kvd/test/integration/sim"
)

func init() {
	sim.Register(embed.Open)
	sim.FixSlots()
}
