package archive_test

import (
	"testing"

	"github.com/kvd-io/kvd/internal/archive"
	"github.com/kvd-io/kvd/internal/archive/storetest"
)

func TestFolder(t *testing.T) { storetest.Run(t, archive.FolderStore(t.TempDir())) }
