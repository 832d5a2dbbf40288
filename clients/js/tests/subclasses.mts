// Programs written for earlier releases, which `tsc --strict` must accept. They do not run.

import { type Change, connect } from "a3-store";
import { type Callback, SessionStore } from "a3-store/express-session";
import { KeyvStore } from "a3-store/keyv";
import session, { type SessionData } from "express-session";
import { Keyv } from "keyv";

class Cache040 extends KeyvStore {
  override namespace = "app";
  override async set(key: string, value: string, ttl?: number): Promise<void> { return super.set(key, value, ttl); }
}

class Cache050 extends KeyvStore {
  override get namespace() { return super.namespace; }
  override set namespace(name) { super.namespace = name; }
  override set(key: string, value: string): Promise<boolean> { return super.set(key, value).then(stored => stored); }
  override on(event: string, listener: (...values: any[]) => void) { return super.on(event, listener); }
}

class Sessions040 extends SessionStore {
  override get(id: string, callback: Callback<SessionData | null>) { super.get(id, (error, data) => callback(error, data)); }
  override set(id: string, data: SessionData, callback?: Callback<void>): void { return super.set(id, data, callback); }
  override touch() {}
  override async destroy(id: string, callback?: Callback<void>) { super.destroy(id, callback); }
  override async all(callback: Callback<Record<string, SessionData>>) { callback(null, {}); }
  override length(callback: Callback<number>): void { super.length(callback); }
  override clear(callback?: Callback<void>) { return super.clear(callback); }
}

class Sessions050 extends SessionStore {
  override get(id: string, callback?: Callback<SessionData | null>) { return super.get(id, callback).then(data => data); }
  override async set(id: string, data: SessionData): Promise<void> { return super.set(id, data); }
  override destroy(...values: Parameters<SessionStore["destroy"]>): ReturnType<SessionStore["destroy"]> { return super.destroy(...values); }
  override async length(): Promise<number | undefined> { return await super.length(); }
  override clear(): Promise<void> { return super.clear().catch(error => console.log(error)); }
}

const caches: KeyvStore[] = [new Cache040(), new Cache050()];
new Keyv({ store: caches[0] });

const stores: SessionStore[] = [new Sessions040(), new Sessions050()];
session({ store: stores[0], secret: "secret" });
const [count, all] = await Promise.all([stores[1].length(), stores[1].all()]);
Object.values(all ?? {}).map(data => data.cookie.maxAge ?? count?.toFixed());
// @ts-expect-error The promise keeps its type.
const text: string = await stores[1].length();

await connect().mirror("", { onChange: change => change.key.length });
await connect().mirror("", { onChange: change => change.kind !== "synced" && change.version });
await connect().mirror("", { onChange: (change: Change) => change.kind });
