package sim

import "github.com/kvd-io/kvd/server/embed"

func init() {
	Register(embed.Open)
	FixSlots()
}
