// Keyv's own tests of an adapter, for Vitest.

import keyvTestSuite, { keyvIteratorTests } from "@keyv/test-suite";
import { KeyvStore } from "a3-store/keyv";
import Keyv from "keyv";
import * as vitest from "vitest";

keyvTestSuite(vitest, Keyv, () => new KeyvStore());
keyvIteratorTests(vitest, Keyv, () => new KeyvStore());
