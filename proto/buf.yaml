version: v2
lint:
  use: [MINIMAL]
  except: [PACKAGE_DIRECTORY_MATCH, DIRECTORY_SAME_PACKAGE]
breaking:
  # WIRE alone accepts two fields of one type that swap numbers, and a change from uint64 to uint32.
  use: [WIRE, FIELD_SAME_NAME, FIELD_SAME_TYPE, ENUM_VALUE_SAME_NAME]
  # Numbers are reserved for future use. Reusing a released one still fails the check against that release.
  except: [RESERVED_MESSAGE_NO_DELETE]
